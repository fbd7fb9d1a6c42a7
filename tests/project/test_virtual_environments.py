"""Tests for how the Makefile creates its virtual environments. Nothing here uses the network."""

from __future__ import annotations

import ast
import os
import re
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

from tests.support.docs import ROOT
from tests.support.systems import needs_posix

pytestmark = needs_posix("make")

# A stand-in for another version of Python. It runs our script on the real Python, and records each
# `pip install` without installing anything.
FAKE_PYTHON = """\
#!/bin/sh
case "$1 $2 $3" in
    .ci/environments.py*) exec "{real}" -S "$@" ;;
    "-c "*) echo "{version} (main)" ;;
    "-m venv "*) mkdir "$3/bin" && cp "$0" "$3/bin/python" ;;
    "-m pip install") echo {version} >> installs && exit {pip_status} ;;
esac
"""


@pytest.fixture(autouse=True)
def clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run each test in a copy of the files that the Makefile needs."""
    monkeypatch.chdir(tmp_path)
    shutil.copytree(ROOT / ".ci", ".ci")
    Path("bin").mkdir()
    for name in ("Makefile", "pyproject.toml", "constraints.txt"):
        shutil.copy(ROOT / name, name)


def fake_python(version: str, *, name: str = "", pip_status: int = 0) -> str:
    """Put an interpreter on the PATH that ``make`` will see, and return its name."""
    path = Path("bin", name or f"python{version}")
    path.write_text(FAKE_PYTHON.format(version=version, pip_status=pip_status, real=sys.executable))
    path.chmod(0o755)
    return path.name


def run(*command: str, **variables: str) -> subprocess.CompletedProcess[str]:
    # Start from an empty environment, or a surrounding make would pass on its variables.
    variables["PATH"] = f"{Path('bin').absolute()}{os.pathsep}{os.environ['PATH']}"
    return subprocess.run(
        command, env=variables, capture_output=True, text=True, check=False, start_new_session=True
    )


def installs() -> list[str]:
    """Return the Python version of each ``pip install`` so far."""
    return Path("installs").read_text().split()


def during_next_install(command: str) -> None:
    """Make the main environment's ``pip install`` run a shell command first."""
    interpreter = Path(".venv-cpu/bin/python")
    script = interpreter.read_text()
    interpreter.write_text(script.replace('install") echo', f'install") {command} && echo'))


def test_scripts_can_be_parsed_by_old_pythons() -> None:
    for name in ("environments.py", "windows.py"):
        ast.parse((ROOT / ".ci" / name).read_text("utf-8"), feature_version=(3, 7))


@pytest.mark.parametrize(
    ("target", "variable", "version", "problem", "supported"),
    [
        ("demo", "PYTHON", "3.13.0", "too old", "3.14 to 3.15"),
        ("test", "PYTHON", "3.16.0", "too new", "3.14 to 3.15"),
        ("test-cuda", "PYTHON_NEWEST", "3.10.13", "too old", "3.14 to 3.15"),
        ("test-cuda-older", "PYTHON", "3.15.1", "too new", "3.14"),
        ("test-oldest", "PYTHON", "3.15.1", "too new", "3.14"),
    ],
)
def test_unsupported_python_is_explained_and_the_hint_works(
    target: str, variable: str, version: str, problem: str, supported: str
) -> None:
    fake_python("3.14.8", name="python3")
    result = run("make", target, **{variable: fake_python(version)})
    assert result.returncode != 0
    assert f"is Python {version}, which is {problem}" in result.stderr
    assert f"need Python {supported}." in result.stderr
    assert not list(Path().glob(".venv*"))

    [suggested] = re.findall(rf"putting {variable}=python(\S+) in front", result.stderr)
    assert run("make", target, **{variable: fake_python(suggested)}).returncode == 0
    assert installs() == [suggested]


def test_target_may_support_fewer_pythons_than_its_environment() -> None:
    fake_python("3.15.1", name="python3")
    assert run("make", "demo").returncode == 0
    assert "need Python 3.14." in run("make", "matrix").stderr
    assert installs() == ["3.15.1"]


def test_missing_python_is_explained() -> None:
    fake_python("3.14.8", name="python3")
    assert "python2.99 wasn't found" in run("make", "test-cuda", "PYTHON_NEWEST=python2.99").stderr


def test_environment_keeps_its_python_until_another_one_is_chosen() -> None:
    fake_python("3.9.18", name="python3")
    first, second = fake_python("3.14.1"), fake_python("3.15.0")
    for choice in ([f"PYTHON={first}"], [], [f"PYTHON={first}"]):
        assert run("make", "demo", *choice).returncode == 0
    assert run("make", "demo", "PYTHON=python3").returncode != 0
    assert run("make", "demo").returncode == 0
    assert installs() == ["3.14.1"]

    assert run("make", "demo", f"PYTHON={second}").returncode == 0
    assert installs() == ["3.14.1", "3.15.0"]


def test_failed_first_installation_starts_over() -> None:
    fake_python("3.14.0", name="python3", pip_status=1)
    assert "which uses Python 3.14.0" in run("make", "demo").stderr
    leftover = Path(".venv-cpu/half-installed")
    leftover.mkdir()

    fake_python("3.14.1", name="python3")
    assert run("make", "demo").returncode == 0
    assert installs() == ["3.14.0", "3.14.1"]
    assert not leftover.exists()


def test_interrupted_creation_starts_over() -> None:
    interpreter = Path("bin", fake_python("3.14.1", name="python3"))
    # Like Ctrl-C, this signals make and all its children.
    interpreter.write_text(interpreter.read_text().replace('"$3/bin" &&', '"$3/bin" && kill 0 &&'))
    assert run("make", "demo").returncode != 0

    fake_python("3.14.1", name="python3")
    assert run("make", "demo").returncode == 0
    assert installs() == ["3.14.1"]


@pytest.mark.parametrize("kill", ["kill 0", "kill -9 $$"], ids=["all processes", "only pip"])
def test_interrupted_second_installation_starts_over(kill: str) -> None:
    fake_python("3.14.1", name="python3")
    assert run("make", "demo").returncode == 0
    during_next_install(f"touch .venv-cpu/half-installed && {kill}")
    assert run("make", "test").returncode != 0
    assert Path(".venv-cpu/half-installed").exists()

    assert "Recreating .venv-cpu with python3." in run("make", "demo").stdout
    assert installs() == ["3.14.1", "3.14.1"]
    assert not Path(".venv-cpu/half-installed").exists()


def test_second_make_waits_for_a_running_installation() -> None:
    fake_python("3.14.1", name="python3")
    assert run("make", "demo").returncode == 0
    # Keep installing until the other make has printed something, e.g. that it's waiting.
    other_make = "(make -s demo > other 2>&1 &) && until test -s other; do sleep 0.01; done"
    during_next_install(f"touch .venv-cpu/package && {other_make}")
    assert run("make", "test").returncode == 0

    assert Path("other").read_text().startswith("Waiting for another command")
    assert run("make", "demo").returncode == 0
    assert Path(".venv-cpu/package").exists()


def test_failed_second_installation_keeps_the_environment() -> None:
    fake_python("3.14.1", name="python3")
    assert run("make", "demo").returncode == 0
    interpreter = Path(".venv-cpu/bin/python")
    interpreter.write_text(interpreter.read_text().replace("exit 0", "exit 1"))
    assert "pip couldn't install" in run("make", "test").stderr

    assert run("make", "demo").returncode == 0
    assert installs() == ["3.14.1", "3.14.1"]  # The second one is the attempt that failed.


def test_environment_is_recreated_if_its_python_was_uninstalled() -> None:
    fake_python("3.14.1", name="python3")
    run("make", "demo")
    Path(".venv-cpu/bin/python").unlink()
    assert run("make", "demo").returncode == 0
    assert installs() == ["3.14.1", "3.14.1"]


@pytest.mark.parametrize("name", ["cpu", "cuda", "cuda-older", "gpu", "oldest", "mpi"])
def test_directory_that_we_did_not_create_is_left_alone(name: str) -> None:
    fake_python("3.14.1", name="python3")
    directory = Path(f".venv-{name}")
    directory.mkdir()
    (directory / "mine").touch()
    result = run("make", f"{directory}/installed")
    assert f"{directory} already exists" in result.stderr
    assert list(directory.iterdir()) == [directory / "mine"]


def test_users_venv_is_left_alone() -> None:
    fake_python("3.14.1", name="python3")
    Path(".venv").mkdir()
    assert run("make", "demo", "test").returncode == 0
    assert not list(Path(".venv").iterdir())


# ---- with the real pip ---------------------------------------------------------------------------


def environments(*arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    return run(sys.executable, ".ci/environments.py", *arguments, **variables)


def write_wheel() -> str:
    path = "tiny-1-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        wheel.writestr("tiny.py", "")
        wheel.writestr("tiny-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: tiny\nVersion: 1")
        wheel.writestr("tiny-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true")
        wheel.writestr("tiny-1.dist-info/RECORD", "")
    return path


@pytest.mark.slow
def test_pip_settings_cannot_redirect_the_installation() -> None:
    assert environments("create", "ours", sys.executable).returncode == 0
    install = ["install", "ours", "--no-index", write_wheel()]

    Path("pip.conf").write_text("[install]\ntarget = theirs")
    assert "install.target='theirs'" in environments(*install, PIP_CONFIG_FILE="pip.conf").stderr

    redirects = dict.fromkeys(["PIP_TARGET", "PIP_PREFIX", "PIP_ROOT", "PIP_PYTHON"], "theirs")
    result = environments(*install, **redirects, PIP_USER="1")
    assert result.returncode == 0, result.stderr
    assert list(Path("ours").rglob("tiny.py"))
    assert not Path("theirs").exists()


@pytest.mark.slow
def test_package_without_a_wheel_is_not_built() -> None:
    assert environments("create", "ours", sys.executable).returncode == 0
    with tarfile.open("tiny-1.tar.gz", "w:gz"):
        pass
    result = environments("install", "ours", "--no-index", "--find-links", ".", "tiny")
    assert "No matching distribution found for tiny" in result.stderr
    assert "may not have a wheel" in result.stderr
