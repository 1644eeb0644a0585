"""Minimal stand-ins for product objects, used to test rare error paths."""

from __future__ import annotations

from typing import Any, TypeVar

T = TypeVar("T")


def bare_instance(kind: type[T], **attributes: object) -> T:
    """Return an instance of ``kind`` that has only ``attributes``, without calling ``__init__``."""
    instance = kind.__new__(kind)
    for name, value in attributes.items():
        setattr(instance, name, value)
    return instance


def async_returning(value: object) -> Any:
    """Return an async function that ignores its arguments and returns ``value``."""

    async def answer(*_: object, **__: object) -> object:
        return value

    return answer
