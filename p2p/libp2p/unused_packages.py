"""Stands in for packages that py-libp2p imports, and that cannot be installed.

coincurve does not build on Python 3.14, and the pinned fastecdsa has no wheel. They serve only secp256k1 and ECDSA
keys, which ``foreign_keys`` verifies without them. miniupnpc does not build on Windows, and py-libp2p's port mapping is
never used.
"""

import sys
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import NoReturn

MODULES = {
    "coincurve": ["coincurve"],
    "fastecdsa": ["fastecdsa", "fastecdsa.encoding", "fastecdsa.encoding.sec1"],
    "miniupnpc": ["miniupnpc"],
}
"""The modules that py-libp2p imports from each package."""


def stand_in() -> None:
    """Call this before importing libp2p. A package that is installed stays as it is."""
    for package, modules in MODULES.items():
        if find_spec(package) is None:
            sys.modules.update({name: _Missing(name) for name in modules})


class _Missing(ModuleType):
    """A module from which any name can be imported, but none can be called."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.__spec__ = ModuleSpec(name, None)

    def __getattr__(self, name: str) -> _Missing:
        if name.startswith("_"):
            raise AttributeError(name)
        return _Missing(f"{self.__name__}.{name}")

    def __call__(self, *_: object, **__: object) -> NoReturn:
        raise ModuleNotFoundError(f"{self.__name__} is not installed")
