"""Minimal stand-ins for product objects, used to test rare error paths."""

from typing import Any


def bare_instance[T](kind: type[T], **attributes: object) -> T:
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
