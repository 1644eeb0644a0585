"""Methods and functions are replaced by reference, on one object or within one block."""

from types import ModuleType
from unittest.mock import patch

import pytest

from gossamer.netsim.world.patching import replace_function, replace_method


class Scaler:
    def scale(self, number: int) -> int:
        return 2 * number


def add_one(scaler: Scaler) -> None:
    original = scaler.scale
    replace_method(original, lambda _, number: original(number) + 1)


def test_replacements_stack_and_affect_one_object() -> None:
    scaler, other = Scaler(), Scaler()
    add_one(scaler)
    add_one(scaler)
    assert (scaler.scale(5), other.scale(5)) == (12, 10)


def test_method_patched_on_its_class_under_another_name_is_found() -> None:
    with patch.object(Scaler, "scale", lambda _, number: 3 * number):
        scaler = Scaler()
        add_one(scaler)
        assert scaler.scale(5) == 16


def test_stale_method_or_plain_function_is_rejected() -> None:
    scaler = Scaler()
    stale = scaler.scale
    add_one(scaler)
    for method in (stale, abs):
        with pytest.raises(TypeError, match="not a current method"):
            replace_method(method, lambda _, number: number)


def test_function_is_restored_after_the_block_and_after_an_error() -> None:
    user, stranger = ModuleType("user"), ModuleType("stranger")
    vars(user)["pick"] = min
    with replace_function(min, max, user):
        assert user.pick is max
    assert user.pick is min
    with pytest.raises(LookupError, match="stranger"), replace_function(min, max, user, stranger):
        pass
    assert user.pick is min
