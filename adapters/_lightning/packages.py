"""Lets one class support both ``lightning`` and its standalone packages.

``pytorch_lightning`` and ``lightning_fabric`` duplicate the code in ``lightning``, and each copy
only accepts subclasses of its own classes. Both copies are usually installed, and other libraries
may import either one, so we can't tell which one a program uses until it passes our object to a
Trainer or Fabric. Our classes therefore inherit from both.
"""

from __future__ import annotations

from contextlib import suppress
from importlib import import_module
from typing import Any

from collectives.errors import ArgumentError

from .trainer_state import is_too_old, packages_of


def import_packages(*names: str) -> list[Any]:
    """Import the given packages, skipping any that are missing or too old."""
    packages = []
    for name in names:
        with suppress(ImportError):
            package = import_module(name)
            if not is_too_old(package):
                packages.append(package)
    if not packages:
        raise ImportError(
            f"expected {' or '.join(names)} 2.6 or newer. Run `pip install -U lightning`."
        )
    return packages


def import_class(exporter: str, modules: dict[str, str], name: str) -> type:
    """Implement an adapter module's lazy ``__getattr__``.

    ``modules`` maps each class name to the module in this package that defines it.
    """
    if name not in modules:
        raise AttributeError(f"module {exporter!r} has no attribute {name!r}")
    found: type = getattr(import_module(f".{modules[name]}", __package__), name)
    found.__module__ = exporter  # LightningCLI writes this module path to its saved configs.
    return found


class EitherPackage:
    """Switches a strategy's class when it's passed to a standalone package's Trainer or Fabric.

    Unlike a callback, a strategy inherits methods that only work within their own package. We
    switch when the Trainer or Fabric sets ``accelerator``, which it does before calling any of
    them.
    """

    _standalone: type

    def __setattr__(self, name: str, value: object) -> None:
        is_standalone = name == "accelerator" and "lightning_fabric" in packages_of(value)
        if is_standalone and "lightning" in packages_of(self):
            self._become_standalone()
        object.__setattr__(self, name, value)

    def _become_standalone(self) -> None:
        kind: Any = type(self)
        if "_standalone" not in vars(kind):
            raise ArgumentError(
                f"{kind.__name__}: subclasses of RankLocalStrategy only work with the `lightning`"
                " package. Inherit from RankLocalMixin and your package's DDPStrategy instead."
            )
        kind.register(self._standalone)  # Keep isinstance(self, kind) true.
        # Merge the attributes, since the two packages may be different versions.
        self.__dict__ = vars(self._standalone()) | vars(self)
        self.__class__ = self._standalone
