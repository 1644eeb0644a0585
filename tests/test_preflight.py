"""The preflight script prints a platform-specific fix if Python is too old."""

import os
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[1] / "scripts" / "preflight.sh"


@pytest.mark.parametrize(
    ("system", "fix"), [("Linux", "uv python install 3.14"), ("Darwin", "brew install python@3.14")]
)
def test_old_python_is_reported_with_an_install_command(tmp_path: Path, system: str, fix: str) -> None:
    for name, program in (
        ("uname", f"echo {system}"),
        ("old-python", 'case "$2" in *print*) echo 3.13;; *) exit 1;; esac'),
    ):
        (tmp_path / name).write_text(f"#!/bin/sh\n{program}\n")
        (tmp_path / name).chmod(0o755)
    result = subprocess.run(
        ["bash", str(SCRIPT)],
        env=os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}", "PYTHON": "old-python"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 1
    assert "old-python is Python 3.13" in result.stderr
    assert "3.14 or newer" in result.stderr
    assert f"fix:   {fix}" in result.stderr
