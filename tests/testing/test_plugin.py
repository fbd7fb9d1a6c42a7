"""The marker ``ranks``, in pytest runs of their own."""

from __future__ import annotations

from textwrap import dedent

import pytest

HEADER = """
import os, signal, sys, time, warnings
import pytest
import torch
import torch.distributed as dist
"""


@pytest.fixture(autouse=True)
def no_other_plugins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")  # each run would import them anew


def run(pytester: pytest.Pytester, source: str, *options: str, **outcomes: int) -> str:
    pytester.makepyfile(HEADER + dedent(source))
    plugins = ("-p", "collectives.testing.plugin", "-p", "no:unraisableexception")
    result = pytester.runpytest_inprocess(*plugins, *options)
    result.assert_outcomes(**outcomes)
    return str(result.stdout)


def test_the_body_is_the_program_of_every_rank(pytester: pytest.Pytester) -> None:
    source = """
    @pytest.mark.ranks(1, 2, 3)
    def test_sum(rank, world_size):
        assert (rank, world_size) == (dist.get_rank(), dist.get_world_size())
        total = torch.tensor(rank)
        dist.all_reduce(total)
        assert total == sum(range(world_size))

    @pytest.fixture
    def made_by():
        return os.getpid()

    @pytest.mark.ranks(2)
    @pytest.mark.parametrize("call", [lambda: "a function", lambda: "another"])
    def test_fixtures_and_parameters(call, made_by, tmp_path, world_size, default=7):
        assert (default, "a" in call()) == (7, True)
        assert made_by != os.getpid()
        (tmp_path / str(dist.get_rank())).touch()
        dist.barrier()
        assert len(list(tmp_path.iterdir())) == world_size

    @pytest.mark.ranks(2, backend=None)
    def test_monkeypatch_is_the_ranks_own(monkeypatch, rank):
        assert not dist.is_initialized()
        monkeypatch.setattr(os, "sep", str(rank))
        assert os.sep == str(rank)

    @pytest.fixture
    def variable(monkeypatch):
        monkeypatch.setenv("VARIABLE", "value")

    @pytest.mark.ranks(1)
    @pytest.mark.filterwarnings("error:mind the gap")
    def test_environment_and_warning_filters_are_those_of_pytest(variable):
        assert (os.sep, os.environ["VARIABLE"]) == ("/", "value")
        with pytest.raises(UserWarning):
            warnings.warn("mind the gap")

    @pytest.mark.ranks(2)
    def test_a_rank_may_leave_early(rank):
        if rank == 1:
            os._exit(0)

    @pytest.mark.ranks(2)
    def test_skip():
        pytest.skip("no GPU here")
    """
    text = run(pytester, source, "-v", "-rs", passed=8, skipped=1)
    assert "test_sum[ranks=3] PASSED" in text
    assert "no GPU here" in text


def test_a_failure_names_the_rank_that_began_and_shows_where(pytester: pytest.Pytester) -> None:
    source = """
    @pytest.mark.ranks(2)
    def test_assert(rank):
        print("rank", rank, "speaks")
        dist.barrier()
        if rank == 1:
            seen = [1, 2]
            assert seen == [1, 3]
        dist.barrier()

    @pytest.mark.ranks(2)
    def test_death(rank):
        if rank == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        dist.barrier()

    @pytest.mark.ranks(1, timeout=1)
    def test_timeout():
        time.sleep(60)
    """
    text = run(pytester, source, failed=3)
    expected = [
        "rank 1 of 2 failed",
        "> *assert seen == *1, 3*",
        "E *assert *1, 2* == *1, 3*",
        "E *At index 1 diff: 2 != 3",
        "rank 0 of 2 failed: RuntimeError:*",
        "*Captured rank 0 call*",
        "rank 0 speaks",
        "*Captured rank 1 call*",
        "rank 1 speaks",
        "rank 0 of 2 was killed by SIGKILL",
        "rank 0 of 1 still ran at the end*",
        "*, line 2? in test_timeout",
    ]
    pytest.LineMatcher(text.splitlines()).fnmatch_lines(expected)


@pytest.mark.parametrize(
    ("marker", "argument", "complaint"),
    [
        ("ranks()", "", "*ranks() takes one or more world sizes, got ()"),
        ("ranks(0)", "", "*ranks() takes one or more world sizes, got (0,)"),
        ("ranks(2, size=3)", "", "*ranks(): *unexpected keyword argument 'size'"),
        ("ranks(1)", "capsys", "ranks: expected a fixture whose value can be sent*'capsys'*"),
        ("filterwarnings('error')", "rank", "*fixture 'world_size' not found"),
    ],
)
def test_what_cannot_be_is_refused(
    pytester: pytest.Pytester, marker: str, argument: str, complaint: str
) -> None:
    outcome = {"failed": 1} if argument == "capsys" else {"errors": 1}
    text = run(pytester, f"@pytest.mark.{marker}\ndef test_body({argument}): pass", **outcome)
    pytest.LineMatcher(text.splitlines()).fnmatch_lines([complaint])
