"""Recognizes the objects of a framework that the adapters must not import."""

from __future__ import annotations

import inspect
import sys

from torch.torch_version import TorchVersion

from collectives.errors import ContextError

_MISSING = object()
_LIGHTNING_PACKAGES = ("lightning", "lightning_fabric", "pytorch_lightning")


def has_attributes(candidate: object, *names: str) -> bool:
    """Return whether an instance has all the given attributes, without evaluating properties."""
    if isinstance(candidate, type):
        return False
    return all(inspect.getattr_static(candidate, name, _MISSING) is not _MISSING for name in names)


def check_lightning_version(candidate: object, adapter: str) -> None:
    """Raise a ContextError if the class of an object comes from a Lightning that is too old.

    Several of Lightning's packages may be installed, in different versions.
    """
    for base in type(candidate).__mro__:
        package = base.__module__.partition(".")[0]
        if package not in _LIGHTNING_PACKAGES:
            continue
        version = getattr(sys.modules.get(package), "__version__", None)
        if version is not None and TorchVersion(version) < "2.1.dev0":
            raise ContextError(
                f"{adapter}: expected {package} 2.1 or newer, got {version}; upgrade {package}"
            )
