"""Lets one class support both ``lightning`` and its standalone packages.

``pytorch_lightning`` and ``lightning_fabric`` are copies of the same code, and each copy accepts
only subclasses of its own classes. Both are usually installed, and other libraries import either.
So nothing tells which package a program uses before it passes an object to its Trainer or Fabric,
and our classes derive from the classes of both packages.
"""

from __future__ import annotations

from contextlib import suppress
from importlib import import_module
from typing import Any

from collectives.errors import ArgumentError

from .trainer_state import is_too_old, packages_of


def import_packages(*names: str) -> list[Any]:
    """Return those of the packages that are installed in a supported release."""
    packages = []
    for name in names:
        with suppress(ImportError):
            package = import_module(name)
            if not is_too_old(package):
                packages.append(package)
    if not packages:
        raise ImportError(f"expected {' or '.join(names)} 2.1 or newer; run pip install lightning")
    return packages


def import_class(exporter: str, modules: dict[str, str], name: str) -> type:
    """Act as ``__getattr__`` of an adapter's module, given the module here that has each class."""
    if name not in modules:
        raise AttributeError(f"module {exporter!r} has no attribute {name!r}")
    found: type = getattr(import_module(f".{modules[name]}", __package__), name)
    found.__module__ = exporter  # LightningCLI writes this into the configs that it saves.
    return found


class EitherPackage:
    """Switches a strategy's class when a Trainer or Fabric of the standalone package receives it.

    Unlike a callback, a strategy inherits methods that work only in their own package.
    A Trainer or Fabric assigns its accelerator before it calls any of those methods.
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
                f"{kind.__name__}: a subclass of RankLocalStrategy runs only under the package"
                " lightning; derive it from RankLocalMixin and the DDPStrategy of your package"
            )
        kind.register(self._standalone)  # This keeps isinstance true.
        # The two packages may be of different releases, with different attributes.
        self.__dict__ = vars(self._standalone()) | vars(self)
        self.__class__ = self._standalone
