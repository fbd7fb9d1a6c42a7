"""A started exchange that has not been waited for."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast

from ..errors import ExchangeError
from ..utils.call_site import find_call_site
from ..utils.compiler import disable_compile
from ..utils.torch_internals import inside_backward, tensor_version

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from torch import Tensor

    from ..engine.communicator import Communicator

T = TypeVar("T")
U = TypeVar("U")


class Pending(Generic[T]):
    """The result of ``start_exchange`` or ``start_shift``: ``wait()`` gives the tree.

    What is sent must not be written to before ``wait()``: the peer could get old values, new ones,
    or a mixture. That is found out in ``wait()``.

    Args:
        communicator: The communicator of the group.
        operation: The name of the operation, for error messages.
        sent: Tensors that are sent.
        out: Buffers of the caller that are received into.
        wait: Returns the tensors that arrived.
        build: Makes the result of them.
    """

    def __init__(
        self,
        communicator: Communicator,
        operation: str,
        sent: Sequence[Tensor],
        out: Sequence[Tensor] | None,
        wait: Callable[[], Sequence[Tensor]],
        build: Callable[[Sequence[Tensor]], T],
    ) -> None:
        self._communicator = communicator
        self._label = f"{operation} started at {find_call_site()}"
        self._wait: Callable[[], Sequence[Tensor]] | None = wait
        self._build = build
        self._places = {x.untyped_storage().data_ptr() for x in out or ()}
        self._out = list(out or ())
        communicator.receiving |= self._places
        # Inference tensors have no version counter.
        self._versions = [
            (x, tensor_version(x)) for x in (*sent, *self._out) if not x.is_inference()
        ]
        # A checkpoint that computes its block again stops as soon as it has what it needs.
        self._may_be_dropped = inside_backward()
        self._result: list[T] = []

    def then(self, build: Callable[[T], U]) -> Pending[U]:
        """Return this with another result."""
        inner = self._build
        changed = cast("Pending[Any]", self)
        changed._build = lambda arrived: build(inner(arrived))
        return changed

    @disable_compile
    def wait(self) -> T:
        """Return what arrived; the same object each time.

        Raises:
            ExchangeError: A tensor was written to while it was being sent, or the exchange failed.
        """
        wait, self._wait = self._wait, None
        if wait is not None:
            modified = any(tensor_version(x) != version for x, version in self._versions)
            modified |= self._places != {x.untyped_storage().data_ptr() for x in self._out}
            self._communicator.receiving -= self._places
            arrived = wait()
            if modified:
                raise ExchangeError(
                    f"{self._label}: a tensor that was sent, or given as out=, was modified in"
                    " place between start and wait(), so that old values, new ones or a mixture may"
                    " have arrived; modify it after wait(), or hand over a clone"
                )
            self._versions, self._out = [], []
            self._result.append(self._build(arrived))
        if not self._result:
            raise ExchangeError(f"{self._label}: wait() failed before; the exchange has no result")
        return self._result[0]

    def __del__(self) -> None:
        if getattr(self, "_wait", None) is not None:
            self._communicator.receiving -= self._places
            label = "" if self._may_be_dropped else self._label
            self._communicator.dropped.append((label, cast("Any", self._wait)))

    def __repr__(self) -> str:
        state = "waited for" if self._wait is None else "under way"
        return f"<Pending {self._label}: {state}>"
