"""Fixtures for the tests of stored homes."""

import json
from pathlib import Path
from typing import Any

import pytest

from gossamer.cli.main import main


@pytest.fixture
def ask(capfd: pytest.CaptureFixture[str], tmp_path: Path) -> Any:
    """A function that runs a command on a home in ``tmp_path`` and returns its JSON output."""

    def run(*arguments: str, home: str = "home") -> Any:
        capfd.readouterr()
        code = main([*arguments, "--json", "--home", str(tmp_path / home)])
        captured = capfd.readouterr()
        assert code == 0, captured.err
        return json.loads(captured.out)

    return run
