"""Fixtures for running command lines against a home with a fake node."""

import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from gossamer.cli.main import main
from gossamer.node.home.folder import Home
from tests.cli import fake_node


@dataclass(frozen=True)
class CommandResult:
    """The exit code, stdout and stderr of a command."""

    code: int
    out: str
    err: str


Gossamer = Callable[..., CommandResult]


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    for name in os.environ:
        if name.startswith("GOSSAMER_"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("GOSSAMER_HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    return Home.at(tmp_path / "home")


@pytest.fixture
def gossamer(home: Home, capfd: pytest.CaptureFixture[str]) -> Gossamer:
    """Run one command line in this process."""

    def run(*arguments: str) -> CommandResult:
        code = main(arguments)
        out, err = capfd.readouterr()
        return CommandResult(int(code), out, err)

    return run


@pytest.fixture
def node(home: Home) -> Iterator[fake_node.FakeNode]:
    with fake_node.running(home) as node:
        yield node
