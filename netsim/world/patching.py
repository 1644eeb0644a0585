"""Patch methods and functions by reference, not by name, so that mypy checks signatures and renames find them."""

import contextlib
from collections.abc import Callable, Iterator
from types import MethodType, ModuleType
from typing import Concatenate


def replace_method[**P, R](method: Callable[P, R], replacement: Callable[Concatenate[object, P], R]) -> None:
    """Replace a bound ``method`` on its own object only. ``replacement`` receives that object first.

    The result is a bound method again, so replacements can be stacked. Callers that saved a reference to
    the method earlier still call the old one. Raises TypeError unless ``method`` is the object's current method.
    """
    if isinstance(method, MethodType):
        owner = method.__self__
        # A method that was patched on its class may have a different ``__name__`` from its attribute.
        for namespace in (vars(owner), *map(vars, type(owner).__mro__)):
            for name, value in namespace.items():
                if (value is method or value is method.__func__) and getattr(owner, name) == method:
                    setattr(owner, name, MethodType(replacement, owner))
                    return
    raise TypeError(f"{method!r} is not a current method of an object")


@contextlib.contextmanager
def replace_function[**P, R](
    function: Callable[P, R], replacement: Callable[P, R], *modules: ModuleType
) -> Iterator[None]:
    """Within the block, replace ``function`` in each of ``modules``. Raises LookupError if one does not have it."""
    with contextlib.ExitStack() as stack:
        for module in modules:
            names = [name for name, value in vars(module).items() if value is function]
            if not names:
                raise LookupError(f"{module.__name__} does not use {function!r}")
            for name in names:
                setattr(module, name, replacement)
                stack.callback(setattr, module, name, function)
        yield
