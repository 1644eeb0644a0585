"""The commands shown in the README, parsed from it so that ``benchmarks.homes.walkthrough`` cannot drift."""

import re
import shlex
from dataclasses import dataclass
from pathlib import Path

README = Path(__file__).parents[2] / "README.md"
SECTION, EXAMPLES = "Quick start", "Examples"

Command = tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Instructions:
    """The README's commands for fine-tuning a model on several machines."""

    start: Command
    invite: Command
    join: Command
    resume: Command
    export: Command
    use_model: str
    """A Python program that loads the export."""


def instructions(readme: str) -> Instructions:
    """Parse the README, and apply its option for own data. Raises ValueError if its steps change."""
    shown = [command for command in commands(readme, SECTION) if command[0] == "gossamer"]
    expected = [f"gossamer {verb}" for verb in ("data", "run", "join", "chat", "export")]
    if (found := [" ".join(command[:2]) for command in shown]) != expected:
        raise ValueError(
            f"the README's section {SECTION!r} has {found}, but the benchmark expects {expected}"
        )
    _, start, join, _, export = shown
    use_model = code_blocks(readme, EXAMPLES, "python")[0]
    return Instructions(
        start=tuple(word for word in start if word != "--share-data"),
        invite=("gossamer", "invite"),
        join=(*join, "--data", option(start, "--data")),
        resume=("gossamer", "run"),
        export=export,
        use_model=use_model,
    )


def commands(readme: str, heading: str) -> list[Command]:
    """Return the shell commands of a section, without comments."""
    lines = "".join(code_blocks(readme, heading, "sh")).splitlines()
    return [tuple(words) for line in lines if (words := shlex.split(line, comments=True))]


def code_blocks(readme: str, heading: str, language: str) -> list[str]:
    """Return the fenced code blocks of a section. Raises ValueError if there is no such section."""
    _, found, rest = readme.partition(f"\n## {heading}\n")
    if not found:
        raise ValueError(f"the README has no section {heading!r}")
    return re.findall(rf"^```{language}\n(.*?)^```$", rest.partition("\n## ")[0], re.MULTILINE | re.DOTALL)


def option(command: Command, name: str) -> str:
    return command[command.index(name) + 1]


def with_option(command: Command, name: str, value: str) -> Command:
    at = command.index(name) + 1
    return (*command[:at], value, *command[at + 1 :])
