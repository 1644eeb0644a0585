"""Commands in errors and hints are adapted so that the user can paste them."""

import importlib
import os
import sys
from pathlib import Path
from typing import Any

import pytest
import typer.main

import gossamer
from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.main import app
from gossamer.cli.views.advice import COMMANDS, GROUPS, CommandTarget, pip, program
from gossamer.node.home.folder import Home

Gossamer = Any


@pytest.mark.parametrize(
    ("place", "text", "typed"),
    [
        (CommandTarget(), "start it: gossamer run    or not", "start it: gossamer run    or not"),
        (CommandTarget("here"), "see it: gossamer status", "see it: gossamer status --home here"),
        (CommandTarget("a b"), "gossamer merge now, then more", "gossamer merge now --home 'a b', then more"),
        (
            CommandTarget("h"),
            "gossamer stop    gossamer run --run x",
            "gossamer stop --home h    gossamer run --home h --run x",
        ),
        (CommandTarget("h"), "gossamer run --home other", "gossamer run --home other"),
        (
            CommandTarget("h"),
            "ask for a new one; there: gossamer invite",
            "ask for a new one; there: gossamer invite",
        ),
        (
            CommandTarget("h"),
            "gossamer testnet up    gossamer sim ls    gossamer version",
            "gossamer testnet up    gossamer sim ls    gossamer version",
        ),
        (CommandTarget("h"), "gossamer peers block PEER", "gossamer peers block --home h PEER"),
        (CommandTarget("h"), "gossamer peers shows them", "gossamer peers --home h shows them"),
        (CommandTarget("h"), "usage: gossamer eval [OPTIONS]", "usage: gossamer eval [OPTIONS]"),
        (
            CommandTarget("h"),
            "gossamer fills them in, as gossamer does",
            "gossamer fills them in, as gossamer does",
        ),
        (CommandTarget(testnet=""), "gossamer testnet logs", "gossamer testnet logs"),
        (CommandTarget(testnet="t"), "gossamer testnet logs -f", "gossamer testnet logs --dir t -f"),
        (CommandTarget(testnet="t"), "see it: gossamer status", "see it: gossamer testnet status --dir t"),
        (CommandTarget(testnet=""), "gossamer stop --now    or wait", "gossamer testnet down    or wait"),
        (
            CommandTarget(testnet=""),
            "name another folder: --home PATH, or GOSSAMER_HOME",
            "name another folder: --dir FOLDER",
        ),
        (CommandTarget(settings=Path("/h/config.toml")), "set it in config.toml", "set it in /h/config.toml"),
        (CommandTarget(settings=Path("/h/config.toml")), "see /x/config.toml", "see /x/config.toml"),
    ],
)
def test_commands_are_adapted_to_home_or_testnet(place: CommandTarget, text: str, typed: str) -> None:
    assert place.adapt(text) == typed
    assert place.adapt(typed) == typed, "adapting must be idempotent"


def test_command_lists_match_the_cli() -> None:
    commands = typer.main.get_command(app).commands  # type: ignore[attr-defined]
    groups = {
        name for name, command in commands.items() if not getattr(command, "invoke_without_command", True)
    }
    assert (groups, commands.keys() - groups) == (set(GROUPS), set(COMMANDS))


@pytest.mark.parametrize(
    ("arguments", "place"),
    [
        (["status", "--home", "x"], CommandTarget("x")),
        (["--home=x", "--json", "merge", "now"], CommandTarget("x")),
        (["testnet", "logs"], CommandTarget(testnet="")),
        (["testnet", "logs", "--dir=x"], CommandTarget(testnet="x")),
        (["run", "--home", "/t/node-1", "--parent", "7"], CommandTarget(testnet="/t")),
        (["run", "--home"], CommandTarget()),
    ],
)
def test_home_or_testnet_is_parsed_from_arguments(arguments: list[str], place: CommandTarget) -> None:
    assert CommandTarget.from_arguments(arguments) == place


def test_error_repeats_the_home_option(gossamer: Gossamer, home: Home, tmp_path: Path) -> None:
    for command in ("status", "run"):
        shown = gossamer(command, "--home", "my nodes")
        assert shown.code in (ExitCode.NO_DAEMON, ExitCode.CONFIG)
        assert "--home 'my nodes'" in shown.err.splitlines()[-1]
    assert "--home" not in gossamer("keys", "show").err


def test_program_is_named_as_the_shell_can_find_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the virtual environment is not activated, commands need the program's path."""
    for name in ("python", "gossamer", "pip"):
        (tmp_path / "bin").mkdir(exist_ok=True)
        (tmp_path / "bin" / name).write_text("#!/bin/sh\n")
        (tmp_path / "bin" / name).chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(tmp_path / "bin" / "python"))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "packages" / "pip").mkdir(parents=True)
    monkeypatch.setattr(sys, "path", [str(tmp_path / "packages")])
    module = str(Path(gossamer.__file__).with_name("__main__.py"))

    def typed(called: str, path: Path) -> tuple[str, str]:
        monkeypatch.setattr(sys, "argv", [called])
        monkeypatch.setenv("PATH", str(path))
        program.cache_clear()
        pip.cache_clear()
        return program(), CommandTarget().adapt("pip install x")

    try:
        assert typed("bin/gossamer", tmp_path) == ("bin/gossamer", f"{sys.executable} -m pip install x")
        assert typed(module, tmp_path)[0] == str(tmp_path / "bin" / "gossamer")
        assert typed("bin/gossamer", tmp_path / "bin") == ("gossamer", "pip install x")
        (tmp_path / "link").mkdir()
        os.symlink(tmp_path / "bin" / "gossamer", tmp_path / "link" / "gossamer")
        assert typed(str(tmp_path / "link" / "gossamer"), tmp_path / "link")[0] == "gossamer"
        (tmp_path / "packages" / "pip").rmdir()  # uv tool install
        importlib.invalidate_caches()
        with_uv = f"uv pip install --python {sys.executable} x"
        assert typed("bin/gossamer", tmp_path)[1] == CommandTarget().adapt(with_uv) == with_uv
    finally:
        program.cache_clear()
        pip.cache_clear()
