"""Validate the ``gossamer`` commands in messages and docs against the real CLI.

Nothing is run. A command is valid if it exists, its flags exist, and its required parameters are given.
"""

import functools
import math
import re
import shlex
from collections.abc import Iterator
from typing import Any

import typer.main

from gossamer.cli.main import app

ENDS = re.compile(r"    |; |, |: |\)|`|\s#\s|\s[|>&]|\.$|\.\s|\n| \(| or | and ")
"""Ends a command in running text."""
_BEGINS = re.compile(r"(?<![\w`'/.-])gossamer (?=[a-z-])(?!that )")
_UNKNOWN = re.compile(r"(?<=[a-z])\{[^{}]*\}|(?P<word>\{[^{}]*\})")
"""A run-time value: either a word of its own, or flags appended to the preceding word."""


def commands_in(text: str) -> Iterator[str]:
    """Yield the commands that ``text`` suggests."""
    plain = _UNKNOWN.sub(lambda match: "X" if match["word"] else "", text)
    for begins in _BEGINS.finditer(plain):
        rest = plain[begins.end() :]
        ends = ENDS.search(rest)
        yield "gossamer " + (rest[: ends.start()] if ends else rest).strip()


def command_problem(command: str) -> str:
    """Return why ``command`` is invalid, or an empty string if it is valid."""
    words = shlex.split(command)[1:]
    node = _command_line()
    while hasattr(node, "commands") and words and not words[0].startswith("-"):
        name = words.pop(0)
        if name not in node.commands:
            return f"there is no command {name}"
        node = node.commands[name]
    if words == ["--help"]:
        return ""
    if hasattr(node, "commands") and not node.invoke_without_command:
        return "" if not words else f"{words[0]} comes before a command"
    return _argument_problem(node, words)


@functools.cache
def _command_line() -> Any:
    return typer.main.get_command(app)


def _argument_problem(command: Any, words: list[str]) -> str:
    options = {name: option for option in command.params for name in (*option.opts, *option.secondary_opts)}
    given, values = set(), 0
    while words:
        word = words.pop(0)
        name, has_value, _ = word.partition("=")
        if word == "--":
            values, words = values + len(words), []
        elif not word.startswith("-") or word == "-":
            values += 1
        elif name not in options:
            return f"{command.name} has no option {name}"
        else:
            given.add(options[name].name)
            if not options[name].is_flag and not has_value:
                if not words:
                    return f"{name} needs a value"
                words.pop(0)
    arguments = [parameter for parameter in command.params if parameter.param_type_name == "argument"]
    missing = [
        parameter.opts[0]
        for parameter in command.params
        if parameter.required and parameter not in arguments and parameter.name not in given
    ]
    if missing:
        return f"{command.name} needs {missing[0]}"
    least = sum(argument.required for argument in arguments)
    most = math.inf if any(argument.nargs == -1 for argument in arguments) else len(arguments)
    return "" if least <= values <= most else f"{command.name} takes {least} to {most} words"
