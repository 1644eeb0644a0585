"""Adapt the commands in errors and hints so that the user can paste them.

Messages name commands in plain form, such as ``gossamer status``. This module repeats the user's ``--home``,
substitutes the testnet commands and folder, and uses the program's path if it is not on PATH. A command that
follows ``there:`` is meant for another machine and stays unchanged.
"""

import functools
import os
import re
import shutil
import sys
import sysconfig
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.machinery import PathFinder
from pathlib import Path

import gossamer
from gossamer.common.system import shell

GROUPS = ("ballot", "merge", "log", "config", "keys", "train", "data", "service", "testnet", "sim")
"""Commands that need a subcommand."""
COMMANDS = (
    *("init", "run", "runs", "join", "swarms", "advertise", "status", "top", "dashboard", "peers", "invite"),
    *(
        "export",
        "eval",
        "chat",
        "sample",
        "notice",
        "picture",
        "start",
        "pause",
        "resume",
        "finish",
        "stop",
        "doctor",
        "update",
        "volunteer",
        "version",
        "help",
    ),
)
WITHOUT_HOME = ("testnet", "sim", "version", "help")
TESTNET_EQUIVALENTS = {
    "status": "testnet status",
    "peers": "testnet status",
    "dashboard": "testnet dashboard",
    "stop": "testnet down",
    "run": "testnet up",
}
"""The testnet command that replaces each single-node command."""

TESTNET_FOLDER = Path("swarm")
"""The default folder of a testnet."""

_COMMAND = re.compile(
    r"(?<!there: )(?<![\w`'/.-])gossamer "
    rf"(?P<name>peers (?:un)?block|runs remove|swarms show|(?:{'|'.join(GROUPS)}) [a-z]+|(?:{'|'.join(COMMANDS)})\b)"
    r"(?P<rest>.*?)(?=    |\bgossamer |$)",
    re.MULTILINE,
)
_SETTINGS = re.compile(r"(?<![\w/.-])config\.toml\b")
_PIP = re.compile(r"(?<!-m )(?<!uv )\bpip install\b")


@dataclass(frozen=True, slots=True)
class CommandTarget:
    """The home or testnet that a command line refers to."""

    home: str | None = None
    testnet: str | None = None
    """The testnet's folder, or an empty string for the default folder."""
    settings: Path | None = None
    """The path of config.toml."""
    model_option: str = "--base"
    """The option with which the command takes the directory of a model."""

    @classmethod
    def from_arguments(cls, arguments: Sequence[str]) -> CommandTarget:
        words = [word for word in arguments if not word.startswith("-")]
        home = _value_of("--home", arguments)
        plans_run = _value_of("--model", arguments) is not None and "chat" not in words[:2]
        model_option = "--model" if plans_run else "--base"
        if "testnet" in words[:2]:
            return cls(testnet=_value_of("--dir", arguments) or "", model_option=model_option)
        # A testnet's supervisor started this node; the user typed a testnet command.
        if home is not None and "--parent" in arguments:
            return cls(testnet=str(Path(home).parent))
        return cls(home=home, model_option=model_option)

    @classmethod
    def for_testnet(cls, folder: Path) -> CommandTarget:
        shown = display_path(folder)
        return cls(testnet="" if shown == str(TESTNET_FOLDER) else shown)

    def adapt(self, text: str) -> str:
        if self.testnet is not None:
            text = text.replace("--home PATH", "--dir FOLDER").replace(", or GOSSAMER_HOME", "")
        text = text.replace("'INVITE'", shell.in_quotes("INVITE"))
        text = text.replace("--base DIRECTORY", f"{self.model_option} DIRECTORY")
        if self.settings is not None:
            text = _SETTINGS.sub(lambda _: str(self.settings), text)
        return _PIP.sub(lambda _: pip(), _COMMAND.sub(self._command, text))

    def _command(self, match: re.Match[str]) -> str:
        name, rest = match["name"], match["rest"]
        if rest.startswith(" ["):  # A usage line, not a command to type.
            return match[0]
        group = name.partition(" ")[0]
        if self.testnet is not None and name in TESTNET_EQUIVALENTS and "--home" not in rest:
            name, rest = TESTNET_EQUIVALENTS[name], rest.replace(" --now", "")
            group = "testnet"
        options: list[str] = []
        if group == "testnet":
            options = ["--dir", self.testnet] if self.testnet and "--dir" not in rest else []
        elif (
            self.home is not None and group not in WITHOUT_HOME and not {"--home", "--help"} & {*rest.split()}
        ):
            options = ["--home", self.home]
        return " ".join([program(), name, *map(shell.quote, options)]) + rest


def display_path(folder: Path) -> str:
    """Return ``folder`` relative to the working directory if it is inside it, and absolute otherwise."""
    cwd, folder = Path.cwd(), folder.resolve()
    return str(folder.relative_to(cwd)) if folder.is_relative_to(cwd) else str(folder)


@functools.cache
def program() -> str:
    """Return how to invoke this program: ``gossamer`` if PATH leads to this installation, or else its path."""
    own = _next_to_python("gossamer")
    on_path = shutil.which("gossamer")
    called = Path(sys.argv[0])
    is_module = called.name == "__main__.py" and called.parent == Path(gossamer.__file__).parent
    if own is None or not (is_module or called.stem == "gossamer"):
        return "gossamer"
    if on_path is not None and os.path.samefile(on_path, own):
        return "gossamer"
    return shell.program(str(own if is_module else called))


@functools.cache
def pip() -> str:
    """Return the ``pip install`` command that installs into this program's environment."""
    own, on_path = _next_to_python("pip"), shutil.which("pip")
    if own is not None and on_path is not None and os.path.samefile(on_path, own):
        return "pip install"
    # Environments created by uv have no pip. importlib.util.find_spec would run an import hook of setuptools that
    # mistakes the lookup for the start of pip and unloads distutils.
    if PathFinder.find_spec("pip") is None:
        return f"uv pip install --python {shell.quote(sys.executable)}"
    return f"{shell.program(sys.executable)} -m pip install"


def _next_to_python(name: str) -> Path | None:
    path = Path(sys.executable).with_name(name + (sysconfig.get_config_var("EXE") or ""))
    return path if path.exists() else None


def _value_of(option: str, arguments: Sequence[str]) -> str | None:
    for index, word in enumerate(arguments):
        if word == option:
            return next(iter(arguments[index + 1 :]), None)
        if word.startswith(f"{option}="):
            return word.partition("=")[2]
    return None
