"""Every command that a message or a page suggests exists and can be typed as shown."""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.sources import FOLDERS
from tests.texts.commands import command_problem, commands_in
from tests.texts.messages import PACKAGES, ROOT, StringLiteral, all_messages

NOT_INSTALLED = re.compile(r"\b(examples|docs|benchmarks|scripts|tests)/|Dockerfile|Makefile")
"""Paths that exist only in a checkout."""


@pytest.fixture(scope="module")
def messages() -> list[StringLiteral]:
    return list(all_messages())


def _suggested_in(message: StringLiteral) -> list[str]:
    """Return the commands in ``message``. Outside a fix, a leading "gossamer" starts a sentence, not a command."""
    if message.role == "explanation":
        return []
    return list(
        commands_in(message.text if message.role == "fix" else message.text.removeprefix("gossamer "))
    )


def test_every_suggested_command_exists(messages: list[StringLiteral]) -> None:
    suggested = [(message.place, command) for message in messages for command in _suggested_in(message)]
    assert len(suggested) > 100
    faults = [
        f"{place}: {command}: {fault}"
        for place, command in suggested
        # The simulator's commands are named without their scenario.
        if (fault := command_problem(command)) and not (place.startswith("netsim") and "takes" in fault)
    ]
    assert faults == []


def test_messages_do_not_name_checkout_only_files(messages: list[StringLiteral]) -> None:
    shown = [message for message in messages if message.role != "other" or _suggested_in(message)]
    assert [message for message in shown if NOT_INSTALLED.search(message.text)] == []
    assert [message for message in messages if re.search(r"docs/[\w-]+\.md|CONTRIBUTING", message.text)] == []


def test_commands_in_the_docs_are_valid() -> None:
    pages = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *(ROOT / "docs").glob("*.md")]
    commands = [(page.name, command) for page in pages for command in _commands_on(page)]
    assert len(commands) > 50
    assert [(name, command, fault) for name, command in commands if (fault := command_problem(command))] == []


def _commands_on(page: Path) -> Iterator[str]:
    """Yield the ``gossamer`` commands in the shell blocks of a page."""
    for block in re.findall(r"^```sh\n(.*?)^```", page.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL):
        for line in block.replace("\\\n", " ").splitlines():
            words = shlex.shlex(line, posix=True, punctuation_chars=True)
            words.whitespace_split = True
            command: list[str] = []
            for word in [*words, ";"]:
                if set(word) <= set("();<>|&"):
                    if command[:1] == ["gossamer"]:
                        yield shlex.join(command)
                    command = []
                else:
                    command.append(word)


def test_invalid_commands_are_detected() -> None:
    for text, fault in [
        ("see it: gossamer statu", "there is no command statu"),
        ("gossamer run --fast    or not", "run has no option --fast"),
        ("gossamer run --listen", "--listen needs a value"),
        ("write one: gossamer export", "export needs --out"),
        ("gossamer join", "join takes 1 to 1 words"),
        ("gossamer merge now, please", ""),
        ("start it: gossamer run --run {file}    or wait", ""),
    ]:
        (command,) = commands_in(text)
        assert command_problem(command) == fault


def test_all_packages_are_scanned() -> None:
    installed = {path.parent.resolve() for path in (ROOT / "gossamer").glob("*/__init__.py")}
    installed |= {ROOT / folder for folder in FOLDERS.values() if folder != "gossamer"}
    assert {ROOT / package for package in PACKAGES} == installed
