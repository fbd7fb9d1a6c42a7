"""Overrides a method on one module without breaking copying or other libraries' wrappers."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from functools import partial
from types import MethodType
from typing import Any

from torch import nn

from ..errors import ArgumentError
from ._core import disable_compile, inline_or_skip, pickled_class, pickled_function
from .arguments import CallArguments, Parameters

# The attribute that stores a module's overrides. It's pickled and deep-copied with the module.
_OVERRIDES = "_parallel_overrides"
# The attribute where accelerate saves the original forward when it wraps it for mixed precision.
_UNWRAPPED_FORWARD = "_original_forward"


class Override:
    """Replaces one method on one module instance. Subclasses implement ``__call__``.

    We can't use a hook, because PEFT and other libraries call ``forward`` directly. We can't use a
    bound method either, because pickling would replace it with the class's method. However, other
    libraries expect a bound method: accelerate, for example, extracts the function from
    ``forward``, wraps it and rebinds it. So this class imitates a bound method, which may even
    fool ``isinstance``. To recognize a real one, use ``type(method) is MethodType``.

    While the conversion is paused, ``__call__`` must simply forward the call to ``original``.

    Attributes:
        original: The method that was replaced, which may be another override.
        parameters: That method's parameters.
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
        """Run instead of the original method."""
        raise NotImplementedError

    __code__ = __call__.__code__  # torch.export reads a file name and a line number from it.

    @disable_compile
    def bind(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> CallArguments:
        """Map a call's arguments to the original method's parameter names."""
        return self.parameters.bind(args, kwargs)

    @inline_or_skip
    def call_original(self, arguments: CallArguments) -> Any:
        """Call the original method."""
        return self.original(*arguments.args, **arguments.kwargs)

    def install(self) -> None:
        """Replace the module's method with this override."""
        overrides = vars(self.module).setdefault(_OVERRIDES, {})
        self._key = max(overrides, default=-1) + 1
        overrides[self._key] = self
        setattr(self.module, self.name, self)
        vars(self.module)["__getstate__"] = partial(_state_with_overrides, self.module)

    def remove(self) -> None:
        """Restore the original method, unless other code has since wrapped this override."""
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
        """Return whether ``method`` is this override, or a rebound version of its ``__func__``."""
        if type(method) is not MethodType:
            return method is self
        function = method.__func__
        return isinstance(function, _UnboundOverride) and function.key == self._key

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        # Fabric only keeps a call from bypassing DDP if isinstance says that it's a method. It
        # never checks forward, where torch.compile would fail to find the method's source file.
        return type(self) if self.name == "forward" else MethodType

    @property
    def __name__(self) -> str:
        return self.name

    @property
    def __signature__(self) -> inspect.Signature:
        # generate() and the Trainer inspect the signature to decide which arguments to pass.
        return inspect.signature(self.original)

    @property
    def __self__(self) -> nn.Module:
        return self.module

    @property
    def __func__(self) -> _UnboundOverride:
        return _UnboundOverride(self)

    # Code that unwraps decorators follows __wrapped__ and expects an unbound function. Point it to
    # our own __func__, so that unwrapping doesn't bypass the override.
    __wrapped__ = __func__


class _UnboundOverride:
    """The ``__func__`` of an :class:`Override`, which takes the module as its first argument.

    Deep-copying a module doesn't copy the functions behind its bound methods. So we look up the
    override on the module that's passed in. Otherwise, the copy would run with the original
    module's weights.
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


# ---- copying and pickling methods that other libraries have wrapped ------------------------------


@pickled_class("parallel.method")
class _PicklableMethod(partial[Any]):
    """A bound method that's pickled with its function, instead of being looked up by name."""


def _picklable(method: Callable[..., Any]) -> Callable[..., Any]:
    if type(method) is MethodType:
        return _PicklableMethod(method.__func__, method.__self__)
    return method


def _as_method(original: Callable[..., Any]) -> Callable[..., Any]:
    """Turn an override's ``original`` back into a real method, so other libraries can unwrap it."""
    if isinstance(original, _MixedPrecisionForward):
        original = original.current()
    if isinstance(original, _PicklableMethod):
        return MethodType(original.func, *original.args)
    return original


@pickled_class("parallel.mixed_precision_forward")
class _MixedPrecisionForward:
    """Calls a ``forward`` that accelerate wrapped in autocast before the model was converted.

    ``unwrap_model(model, keep_fp32_wrapper=False)`` can't remove the autocast wrapper once an
    override sits on top of it. It does still delete ``_original_forward`` from the module, so we
    skip the wrapper whenever that attribute is gone.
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
        # The wrapper isn't picklable, so we drop it. The same happens when pickling an unconverted
        # model.
        return {**vars(self), "wrapped": _Substitute(self.wrapped, when_pickled=self.unwrapped)}


@pickled_function("parallel.state_with_overrides")
def _state_with_overrides(module: nn.Module) -> dict[str, object]:
    """Implement ``__getstate__`` for a module that has overrides.

    Accelerate replaces our override with a real bound method, which pickle would store by name
    only. The unpickled model would then silently call its class's method and lose the conversion.
    """
    state: dict[str, object] = type(module).__getstate__(module)
    overrides: dict[int, Override] = vars(module)[_OVERRIDES]
    outermost = {override.name: override for override in overrides.values()}
    for name, override in outermost.items():
        method = state.get(name)
        if type(method) is MethodType:
            state[name] = _Substitute(method, when_pickled=override)
    hook = vars(module)["__getstate__"]
    state["__getstate__"] = _CopiedStateHook(hook, when_pickled=hook)
    return state


class _Substitute:
    """A placeholder for a function in the dict that ``__getstate__`` returns.

    Deep-copying the placeholder gives a copy of ``function``, while pickling and unpickling it
    gives ``when_pickled``.
    """

    def __init__(self, function: Callable[..., Any], *, when_pickled: Callable[..., Any]) -> None:
        self.function = function
        self.when_pickled = when_pickled

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the function.

        ``copy.copy`` doesn't unwrap the placeholder, so a shallow copy of the function's owner ends
        up calling this object instead.
        """
        return self.function(*args, **kwargs)

    def __deepcopy__(self, memo: dict[int, object]) -> Callable[..., Any]:
        return deepcopy(self.function, memo)

    def __reduce__(self) -> tuple[object, ...]:
        return _identity, (self.when_pickled,)


class _CopiedStateHook(_Substitute):
    """The ``__getstate__`` of a shallow copy of a converted module.

    It raises an error, because it would otherwise return the original module's state.
    """

    def __call__(self, *_args: Any, **_kwargs: Any) -> Any:
        raise ArgumentError(
            "cannot copy or pickle a shallow copy of a converted module, because it still runs the"
            " original module. Create the copy with copy.deepcopy instead, which also copies the"
            " weights."
        )


@pickled_function("parallel.identity")
def _identity(value: object) -> object:
    return value
