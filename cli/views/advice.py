"""What an error or a hint says to type, as it has to be typed here.

Texts name commands in their plain form: ``gossamer status``. Who has named a home has to name it again, a testnet has
commands and a folder of its own, and a program that is not on the PATH is called as it was. A command for another
machine stands after ``there:`` and stays as it is.
"""

from __future__ import annotations

import functools
import importlib.util
import os
import re
import shlex
import shutil
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import gossamer

GROUPS = ("merge", "log", "config", "keys", "train", "service", "testnet", "sim")
"""Commands that have commands."""
COMMANDS = (
    *("init", "run", "join", "swarms", "advertise", "status", "top", "dashboard", "peers", "invite"),
    *("export", "eval", "sample", "start", "stop", "doctor", "version", "help"),
)
ABOUT_NO_HOME = ("testnet", "sim", "version", "help", "train new")
OF_A_TESTNET = {
    "status": "testnet status",
    "peers": "testnet status",
    "dashboard": "testnet dashboard",
    "stop": "testnet down",
    "run": "testnet up",
}
"""What takes the place of a command about one node."""

TESTNET_FOLDER = Path("swarm")
"""Where a testnet lives unless it is told otherwise."""

_COMMAND = re.compile(
    rf"(?<!there: )(?<![\w`'/.-])gossamer (?P<name>(?:{'|'.join(GROUPS)}) [a-z]+|(?:{'|'.join(COMMANDS)})\b)"
    r"(?P<rest>.*?)(?=    |\bgossamer |$)",
    re.MULTILINE,
)
_SETTINGS = re.compile(r"(?<![\w/.-])config\.toml\b")
_PIP = re.compile(r"(?<!-m )(?<!uv )\bpip install\b")


@dataclass(frozen=True, slots=True)
class Place:
    """What a command line is about, as far as it says."""

    home: str | None = None
    testnet: str | None = None
    """Its folder; empty for the usual one."""
    settings: Path | None = None
    """Where config.toml is."""

    @classmethod
    def named_in(cls, arguments: Sequence[str]) -> Place:
        """The place that ``arguments`` name."""
        words = [word for word in arguments if not word.startswith("-")]
        home = _value_of("--home", arguments)
        if "testnet" in words[:2]:
            return cls(testnet=_value_of("--dir", arguments) or "")
        if (
            home is not None and "--parent" in arguments
        ):  # a node of a testnet, whose user typed something else
            return cls(testnet=str(Path(home).parent))
        return cls(home=home)

    @classmethod
    def of_testnet(cls, folder: Path) -> Place:
        """The testnet in ``folder``."""
        shown = shown_from_here(folder)
        return cls(testnet="" if shown == str(TESTNET_FOLDER) else shown)

    def typed(self, text: str) -> str:
        """``text`` with its commands as they have to be typed here."""
        if self.testnet is not None:
            text = text.replace("--home PATH", "--dir FOLDER").replace(", or GOSSAMER_HOME", "")
        if self.settings is not None:
            text = _SETTINGS.sub(lambda _: str(self.settings), text)
        return _PIP.sub(lambda _: pip(), _COMMAND.sub(self._command, text))

    def _command(self, found: re.Match[str]) -> str:
        name, rest = found["name"], found["rest"]
        if rest.startswith(" ["):  # the form of a command, which nobody types
            return found[0]
        group = name if name in ABOUT_NO_HOME else name.partition(" ")[0]
        if self.testnet is not None and name in OF_A_TESTNET and "--home" not in rest:
            name, rest = OF_A_TESTNET[name], rest.replace(" --now", "")
            group = "testnet"
        place: list[str] = []
        if group == "testnet":
            place = ["--dir", self.testnet] if self.testnet and "--dir" not in rest else []
        elif (
            self.home is not None
            and group not in ABOUT_NO_HOME
            and not {"--home", "--help"} & {*rest.split()}
        ):
            place = ["--home", self.home]
        return " ".join([program(), name, *map(shlex.quote, place)]) + rest


def shown_from_here(folder: Path) -> str:
    """``folder`` as a person would type it from here."""
    here, folder = Path.cwd(), folder.resolve()
    return str(folder.relative_to(here)) if folder.is_relative_to(here) else str(folder)


@functools.cache
def program() -> str:
    """What to type for ``gossamer``: its path, where the shell would find none, or that of another installation."""
    own = _beside_python("gossamer")
    found = shutil.which("gossamer")
    called = Path(sys.argv[0])
    is_module = called.name == "__main__.py" and called.parent == Path(gossamer.__file__).parent
    if own is None or not (is_module or called.name == "gossamer"):
        return "gossamer"
    if found is not None and os.path.samefile(found, own):
        return "gossamer"
    return shlex.quote(str(own if is_module else called))


@functools.cache
def pip() -> str:
    """What to type for ``pip install``, so that it installs where this program finds it."""
    own, found = _beside_python("pip"), shutil.which("pip")
    if own is not None and found is not None and os.path.samefile(found, own):
        return "pip install"
    if importlib.util.find_spec("pip") is None:  # as in the environments that uv makes
        return f"uv pip install --python {shlex.quote(sys.executable)}"
    return f"{shlex.quote(sys.executable)} -m pip install"


def _beside_python(name: str) -> Path | None:
    path = Path(sys.executable).with_name(name)
    return path if path.exists() else None


def _value_of(option: str, arguments: Sequence[str]) -> str | None:
    for place, word in enumerate(arguments):
        if word == option:
            return next(iter(arguments[place + 1 :]), None)
        if word.startswith(f"{option}="):
            return word.partition("=")[2]
    return None
