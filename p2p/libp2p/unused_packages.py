"""The packages that py-libp2p requires, that have no wheels for our Pythons, and that Gossamer does not use.

coincurve and fastecdsa serve only secp256k1 and ECDSA keys, which ``foreign_keys`` verifies without them; py-libp2p
0.8.3 has dropped both. miniupnpc serves its port mapping, and lru-dict is never imported.
"""

import sys
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import NoReturn

MODULES = {
    "coincurve": ["coincurve"],
    "fastecdsa": ["fastecdsa", "fastecdsa.encoding", "fastecdsa.encoding.sec1"],
    "lru-dict": [],
    "miniupnpc": ["miniupnpc"],
}
"""The modules that py-libp2p imports from each package."""
EXCLUDED = list(MODULES)
"""Every installation leaves these out."""


def stand_in() -> None:
    """Call this before importing libp2p. A package that is installed stays as it is."""
    for package, modules in MODULES.items():
        if modules and find_spec(package) is None:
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
