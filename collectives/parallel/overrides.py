"""Replaces a method of one module, such that copies and other libraries' wrappers keep working."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from functools import partial
from types import MethodType
from typing import Any

from torch import nn

from ..errors import ArgumentError
from ._core import disable_compile, inline_or_skip
from .arguments import CallArguments, Parameters

# This attribute of a module is pickled and deep-copied with it.
_OVERRIDES = "_parallel_overrides"
# While accelerate has wrapped forward for mixed precision, this attribute holds the former method.
_UNWRAPPED_FORWARD = "_original_forward"


class Override:
    """Takes the place of one method of one module. Subclasses define ``__call__``.

    A hook would not do, because PEFT and others call ``forward`` directly. Neither would a bound
    method, which pickle replaces by the method of the class. Other libraries expect a bound method
    nevertheless: accelerate takes ``forward`` apart, wraps its function, and binds it again. This
    class therefore imitates one.

    ``__call__`` must pass its call on to ``original`` while the conversion is paused.

    Attributes:
        original: The method that has been replaced, which may be another override.
        parameters: The parameters of that method.
    """

    def __init__(self, module: nn.Module, name: str) -> None:
        self.module = module
        self.name = name
        method = getattr(module, name)
        self.original: Callable[..., Any] = _picklable(method)
        is_wrapped = name == "forward" and _UNWRAPPED_FORWARD in vars(module)
        if is_wrapped and not isinstance(method, Override):
            self.original = _MixedPrecisionForward(module)
        self.parameters = Parameters.of(method)
        self._hides_attribute = name in vars(module)
        self._key = -1

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Run in the place of the method."""
        raise NotImplementedError

    __code__ = __call__.__code__  # torch.export reads a file name and a line number from it.

    @disable_compile
    def bind(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> CallArguments:
        """Name the arguments of a call of the method."""
        return self.parameters.bind(args, kwargs)

    @inline_or_skip
    def call_original(self, arguments: CallArguments) -> Any:
        """Call the method that has been replaced."""
        return self.original(*arguments.args, **arguments.kwargs)

    def install(self) -> None:
        """Replace the method."""
        overrides = vars(self.module).setdefault(_OVERRIDES, {})
        self._key = max(overrides, default=-1) + 1
        overrides[self._key] = self
        setattr(self.module, self.name, self)
        vars(self.module)["__getstate__"] = partial(_state_with_overrides, self.module)

    def remove(self) -> None:
        """Put the method back, unless someone else has wrapped this override in the meantime."""
        attributes = vars(self.module)
        if not self._is_same_as(attributes.get(self.name)):
            return
        del attributes[self.name]
        if self._hides_attribute:
            attributes[self.name] = _as_method(self.original)
        del attributes[_OVERRIDES][self._key]
        if not attributes[_OVERRIDES]:
            del attributes[_OVERRIDES]
            del attributes["__getstate__"]

    def _is_same_as(self, method: object) -> bool:
        """Return whether a method is this override, or its function after it was bound again."""
        if not inspect.ismethod(method):
            return method is self
        function = method.__func__
        return isinstance(function, _UnboundOverride) and function.key == self._key

    @property
    def __signature__(self) -> inspect.Signature:
        # generate() and the Trainer choose the arguments that they pass by the signature.
        return inspect.signature(self.original)

    @property
    def __self__(self) -> nn.Module:
        return self.module

    @property
    def __func__(self) -> _UnboundOverride:
        return _UnboundOverride(self)

    # Code that strips decorators expects to end at an unbound function, and must not go past us.
    __wrapped__ = __func__


class _UnboundOverride:
    """The function of an :class:`Override`, which takes the module as its first argument.

    A deep copy of a module shares the functions of its methods. This object therefore finds the
    override through the module that it is given, or else the copy would run the original's weights.
    """

    def __init__(self, override: Override) -> None:
        self.key = override._key
        self.__name__ = override.name
        signature = inspect.signature(override.original)
        module = inspect.Parameter("self", inspect.Parameter.POSITIONAL_ONLY)
        self.__signature__ = signature.replace(parameters=[module, *signature.parameters.values()])

    def __call__(self, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        override = vars(module)[_OVERRIDES][self.key]
        return override(*args, **kwargs)

    __code__ = Override.__code__


# ---- methods that others have wrapped, and their copies ------------------------------------------


class _PicklableMethod(partial[Any]):
    """A bound method that pickle stores as it is, instead of looking up its name in the class."""


def _picklable(method: Callable[..., Any]) -> Callable[..., Any]:
    if inspect.ismethod(method):
        return _PicklableMethod(method.__func__, method.__self__)
    return method


def _as_method(original: Callable[..., Any]) -> Callable[..., Any]:
    """Return the ``original`` of an override as it was before, so that others can take it apart."""
    if isinstance(original, _MixedPrecisionForward):
        original = original.current()
    if isinstance(original, _PicklableMethod):
        return MethodType(original.func, *original.args)
    return original


class _MixedPrecisionForward:
    """Calls a ``forward`` that accelerate had wrapped in autocast before the model was converted.

    ``unwrap_model(model, keep_fp32_wrapper=False)`` cannot reach a wrapper below an override. It
    does delete its attribute from the module, and from then on this object skips the wrapper.
    """

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        self.wrapped = _picklable(module.forward)
        self.unwrapped = _picklable(vars(module)[_UNWRAPPED_FORWARD])

    def current(self) -> Callable[..., Any]:
        if _UNWRAPPED_FORWARD in vars(self.module):
            return self.wrapped
        return self.unwrapped

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.current()(*args, **kwargs)

    @property
    def __signature__(self) -> inspect.Signature:
        return inspect.signature(self.unwrapped)

    def __getstate__(self) -> dict[str, object]:
        # The wrapper cannot be pickled, and pickle drops it from a model that is not converted too.
        return {**vars(self), "wrapped": _Substitute(self.wrapped, when_pickled=self.unwrapped)}


def _state_with_overrides(module: nn.Module) -> dict[str, object]:
    """Take the place of ``__getstate__`` in a module that has overrides.

    Accelerate replaces an override by a real bound method. Pickle would store only the name of that
    method, so the loaded model would silently run the method of its class, without the conversion.
    """
    state: dict[str, object] = type(module).__getstate__(module)
    overrides: dict[int, Override] = vars(module)[_OVERRIDES]
    outermost = {override.name: override for override in overrides.values()}
    for name, override in outermost.items():
        method = state.get(name)
        if inspect.ismethod(method):
            state[name] = _Substitute(method, when_pickled=override)
    hook = vars(module)["__getstate__"]
    state["__getstate__"] = _CopiedStateHook(hook, when_pickled=hook)
    return state


class _Substitute:
    """An entry of a state, which ``deepcopy`` turns into one function and pickle into another."""

    def __init__(self, function: Callable[..., Any], *, when_pickled: Callable[..., Any]) -> None:
        self.function = function
        self.when_pickled = when_pickled

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the function. A shallow copy contains this object itself."""
        return self.function(*args, **kwargs)

    def __deepcopy__(self, memo: dict[int, object]) -> Callable[..., Any]:
        return deepcopy(self.function, memo)

    def __reduce__(self) -> tuple[object, ...]:
        return _identity, (self.when_pickled,)


class _CopiedStateHook(_Substitute):
    """The ``__getstate__`` of a shallow copy, which would return the state of the original."""

    def __call__(self, *_args: Any, **_kwargs: Any) -> Any:
        raise ArgumentError(
            "a shallow copy of a converted module still runs the original, so it cannot be copied"
            " or pickled; create it with copy.deepcopy instead"
        )


def _identity(value: object) -> object:
    return value
