"""Stops a model that's missing shards from running on a single rank.

With a single rank, an operation is just a local copy, which gives wrong results if the caller needs
data from its peers. Only ``_rank_local`` knows the models, so it registers the actual check here.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ..._utils.torch_internals import assume_constant_result
from ..endpoint import find_endpoint

# Each hook is called with the Exchange and the operation's name.
single_rank_hooks: list[Callable[[object, str], None]] = []


@assume_constant_result
def check_full_model(handle: str, operation: str) -> None:
    """Call the hooks. This takes an endpoint's handle, so that Dynamo can run it while tracing."""
    endpoint: Any = find_endpoint(handle)
    for hook in single_rank_hooks:
        hook(endpoint.owner(), operation)
