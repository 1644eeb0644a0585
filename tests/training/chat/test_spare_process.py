"""Renderers that follow each other share one process, which does not stay for ever."""

import contextlib
import threading

import pytest

from gossamer.training.data.documents import ChatMessage, Conversation
from gossamer.training.models.templates import spare_process
from gossamer.training.models.templates.chat_templates import SPARE, ChatTemplate, Renderer


def rendered_with(template):
    with contextlib.closing(Renderer(ChatTemplate(template, {}, is_own=True), ends=[])) as renderer:
        return renderer.prompt(Conversation((ChatMessage("user", "Hi"),)))


def spare():
    SPARE.keep(process := SPARE.take())
    return process


def test_the_next_renderer_uses_the_same_process_with_its_own_template():
    assert rendered_with("a {{ messages[0].content }}") == "a Hi"
    first = spare()
    assert rendered_with("b {{ messages[0].content }}") == "b Hi"
    assert spare() is first


def test_a_spare_process_that_has_died_is_replaced():
    rendered_with("a")
    (first := spare()).kill()
    first.wait()
    assert rendered_with("b") == "b"


def test_an_unused_process_ends(monkeypatch: pytest.MonkeyPatch):
    rendered_with("a")
    process, before = SPARE.take(), set(threading.enumerate())
    monkeypatch.setattr(spare_process, "KEPT_S", 0.0)
    SPARE.keep(process)
    for timer in set(threading.enumerate()) - before:
        timer.join()
    assert (process.returncode is not None, SPARE.take()) == (True, None)
