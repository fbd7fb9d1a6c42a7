"""Creates the virtual environments for the Makefile and windows.py, and installs into them.

We never modify a directory that we didn't create. This script has to run on Python 3.6, so that it
can tell users when their Python is too old.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Iterator, NamedTuple  # Python 3.6 needs this Iterator.

# The Python versions that have wheels for the pins in constraints.txt.
OLDEST = "3.14"
NEWEST = "3.15"

# This file is written first and never removed, so we still recognize an unfinished environment.
MARKER = "created-by-torch-collectives"
# This file is removed during each installation and written once it succeeds. Without it, packages
# may be half installed.
READY = "ready"

# With any of these settings, pip would install somewhere other than the environment it runs in.
REDIRECTS = ("target", "prefix", "root", "python")
DESCRIBE = "import os, sys; print(sys.version); print(os.path.realpath(sys.base_prefix))"


class Supported(NamedTuple):
    """A range of Python versions, and a hint that says how to choose one of them."""

    oldest: str
    newest: str
    hint: str


def python_in(directory: Path) -> str:
    return str(directory / ("Scripts/python.exe" if os.name == "nt" else "bin/python"))


def isolated_variables() -> "dict[str, str]":
    """Return the environment variables, except for those that point to other installations."""
    ignored = {"PYTHONPATH", "PYTHONHOME", *(f"PIP_{name.upper()}" for name in REDIRECTS)}
    return {name: value for name, value in os.environ.items() if name.upper() not in ignored}


def describe(python: str) -> str:
    """Return an interpreter's version and installation directory, or "" if it doesn't run."""
    try:
        output = subprocess.check_output(
            [python, "-c", DESCRIBE], env=isolated_variables(), stderr=subprocess.DEVNULL
        )
    except (OSError, subprocess.CalledProcessError):
        return ""
    return output.decode(errors="replace")


def parse_version(text: str) -> "tuple[int, ...]":
    """Return the major and minor version at the start of ``text``."""
    return tuple(map(int, re.findall(r"\d+", text)[:2]))


def check_ownership(directory: Path) -> None:
    if not directory.exists() or (directory / MARKER).exists():
        return
    if directory.is_file() or any(directory.iterdir()):
        sys.exit(
            f"{directory} already exists, but it has no {MARKER} file, so it may be yours and we "
            "won't modify it. Rename or delete it, and then run your command again."
        )


def check_version(python: str, supported: Supported) -> None:
    oldest, newest, hint = supported
    description = describe(python)
    if not description:
        problem = f"{python} wasn't found, or isn't a working Python 3"
    elif parse_version(description) < parse_version(oldest):
        problem = f"{python} is Python {description.split()[0]}, which is too old"
    elif parse_version(description) > parse_version(newest):
        problem = f"{python} is Python {description.split()[0]}, which is too new"
    else:
        return
    versions = oldest if oldest == newest else f"{oldest} to {newest}"
    sys.exit(f"{problem}. The pinned packages for this command need Python {versions}.\n{hint}")


def can_reuse(directory: Path, python: str, *, switch: bool) -> bool:
    if not (directory / READY).exists():
        return False
    current = describe(python_in(directory))
    if not current:  # The Python that it was created with has been uninstalled.
        return False
    return not switch or current == describe(python)


def clear(directory: Path) -> None:
    """Delete everything except the marker."""
    if (directory / READY).exists():  # Delete this first, in case we're interrupted.
        (directory / READY).unlink()
    for path in directory.iterdir():
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        elif path.name != MARKER:
            path.unlink()


def create(directory: Path, python: str, supported: Supported, *, switch: bool) -> None:
    """Create an empty environment and update its marker, unless the existing one is usable.

    If ``switch`` is true, an environment is only usable if it was created with ``python``.
    """
    check_ownership(directory)
    if can_reuse(directory, python, switch=switch):
        return
    check_version(python, supported)
    if (directory / MARKER).exists():
        print(f"Recreating {directory} with {python}.", flush=True)
    directory.mkdir(exist_ok=True)
    (directory / MARKER).touch()
    clear(directory)
    if subprocess.call([python, "-m", "venv", str(directory)], env=isolated_variables()):
        sys.exit(f"{python} couldn't create {directory}. See its output above.")


def check_pip_configuration(directory: Path) -> None:
    """Exit if a configuration file redirects pip, since we can't reliably override that."""
    command = [python_in(directory), "-m", "pip", "config", "list"]
    settings = subprocess.check_output(command, env=isolated_variables()).decode(errors="replace")
    prefixes = tuple(
        f"{section}.{name}=" for section in ("global", "install") for name in REDIRECTS
    )
    for setting in settings.splitlines():
        if setting.startswith(prefixes):
            sys.exit(
                f"Your pip configuration has {setting}, so pip would install outside {directory}. "
                "Remove that setting, or make pip ignore all its configuration files by setting "
                f"PIP_CONFIG_FILE={os.devnull}."
            )


def install(directory: Path, arguments: "list[str]") -> None:
    """Run ``pip install`` in an environment that :func:`create` has set up."""
    check_ownership(directory)
    check_pip_configuration(directory)
    python = python_in(directory)
    # If a wheel is missing, fail immediately instead of compiling a package such as NumPy.
    options = ["--only-binary", ":all:", "--no-user", "--no-compile"]
    command = [python, "-m", "pip", "install", *options, *arguments]
    ready = directory / READY
    was_ready = ready.exists()
    if was_ready:  # If we're interrupted, the next run starts over.
        ready.unlink()
    status = subprocess.call(command, env=isolated_variables())
    if status < 0:
        sys.exit(f"pip was killed by signal {-status}. Run your command again to start over.")
    if status > 0:
        if was_ready:  # pip usually fails while downloading, before it has changed anything.
            ready.touch()
        sys.exit(
            f"pip couldn't install into {directory}, which uses Python "
            f"{describe(python).split()[0]}. If it found no matching version of a package, that "
            "package may not have a wheel for this Python or platform. See "
            '"Python versions" in docs/testing.md for how to use another Python.'
        )
    ready.touch()


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Take turns with other ``make`` commands, so that a running install doesn't look abandoned."""
    if sys.platform == "win32" or not (directory / MARKER).exists():
        yield
        return
    import fcntl  # Windows doesn't have this module.

    with (directory / MARKER).open("a") as marker:
        with suppress(OSError):  # Some network file systems don't support locks.
            try:
                fcntl.flock(marker, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                print(f"Waiting for another command that's setting up {directory}.", flush=True)
                fcntl.flock(marker, fcntl.LOCK_EX)
        yield


def explain_variable(variable: str, oldest: str) -> str:
    """Return a hint that says how to choose a supported Python with the Makefile."""
    return (
        f"Install a supported version if you don't have one, and set {variable} to it, "
        f"e.g. by putting {variable}=python{oldest} in front of your command. "
        f"If you already passed {variable}=, change that instead."
    )


def main() -> None:
    parser = argparse.ArgumentParser(description="Manage the project's virtual environments.")
    actions = parser.add_subparsers(dest="action")
    creating = actions.add_parser("create", help="create an environment, unless it's usable")
    checking = actions.add_parser("check", help="check an environment's Python version")
    installing = actions.add_parser("install", help="run pip install in an environment")
    for action in (creating, checking, installing):
        action.add_argument("directory", type=Path)
    for action in (creating, checking):
        action.add_argument("--newest", default=NEWEST)
        action.add_argument("--variable", default="PYTHON", help="the variable that selects Python")
    creating.add_argument("python")
    creating.add_argument("--switch", action="store_true", help="replace a different interpreter")
    installing.add_argument("arguments", nargs=argparse.REMAINDER)
    options = parser.parse_args()

    if options.action is None:
        parser.error("expected an action")
    if options.action == "install":
        with locked(options.directory):
            install(options.directory, options.arguments)
        return
    hint = explain_variable(options.variable, OLDEST)
    supported = Supported(OLDEST, options.newest, hint)
    with locked(options.directory):
        if options.action == "check":
            check_version(python_in(options.directory), supported)
        else:
            create(options.directory, options.python, supported, switch=options.switch)


if __name__ == "__main__":
    main()
