"""The guides cover the common topics of multi-GPU training, under the words of a search."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from sphinx.application import Sphinx
from sphinx.search.en import SearchEnglish
from sphinx.util.docutils import docutils_namespace

from tests.support.docs import ROOT, run_command, script

QUERIES = {
    "howto/compile": ["torch.compile"],
    "howto/launching": [
        "local_rank",
        "global_rank",
        "multi-node",
        "DDP",
        "FSDP",
        "gloo NCCL backend",
        "sharding axes",
        "Kubernetes",
        "Ray Tune",
    ],
    "performance": [
        "nvidia-smi topo -m",
        "gradient accumulation",
        "TensorBoard",
        "logger",
        "profiler",
        "monitoring",
    ],
    "troubleshooting": [
        "Address already in use",
        "EADDRINUSE",
        "NCCL_DEBUG",
        "mixed precision overflow",
        "checkpoint callback",
        "ModelCheckpoint",
    ],
}


def build_search_index(folder: Path) -> Any:
    """Build only the pages of ``QUERIES``, and return the index that a browser searches."""
    settings = {
        "extensions": ["myst_parser"],
        "include_patterns": [f"{page}.md" for page in QUERIES],
        "root_doc": "troubleshooting",
    }
    with docutils_namespace():
        app = Sphinx(
            ROOT / "docs",
            None,
            folder,
            folder / "cache",
            "html",
            settings,
            status=None,
            warning=None,
        )
        app.build()
    text = (folder / "searchindex.js").read_text("utf-8")
    return json.loads(text.removeprefix("Search.setIndex(").removesuffix(")"))


def search_headings(index: Any, query: str) -> set[str]:
    """Return the pages whose headings have all words of a query. Sphinx ranks such pages high."""
    english = SearchEnglish({})
    pages = set(index["docnames"])
    for word in filter(english.word_filter, english.split(query)):
        entry = index["titleterms"].get(english.stem(word), [])
        numbers = entry if isinstance(entry, list) else [entry]
        pages &= {index["docnames"][number] for number in numbers}
    return pages


@pytest.mark.filterwarnings("ignore:.myst_parser.* is deprecated")
def test_search_finds_each_topic_in_a_heading(tmp_path: Path) -> None:
    index = build_search_index(tmp_path)
    for page, queries in QUERIES.items():
        assert [query for query in queries if page not in search_headings(index, query)] == []
    assert search_headings(index, "Kubernetes overflow") == set()


@pytest.mark.slow
def test_tensorboard_gets_the_traffic(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(script("docs/performance.md", "train_tensorboard.py"))
    run_command("python train.py")
    events = EventAccumulator("logs/lightning_logs/version_0").Reload()

    def series(name: str) -> list[float]:
        return [event.value for event in events.Scalars(f"exchange/{name}")]

    steps = 4
    bytes_per_call = 2 * 8 * 4 * 4  # A rank sends and receives float32[8, 4].
    assert series("calls_per_step") == [6] * steps
    assert series("bytes_per_step") == [6 * bytes_per_call] * steps
    assert len(series("wait_fraction")) == steps
