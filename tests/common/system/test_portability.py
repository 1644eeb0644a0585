"""Calls that work on Windows too, but silently do something else there. mypy cannot find these."""

import ast
from collections.abc import Iterator

from tests.sources import ROOT, source_files

SYSTEM = ROOT / "gossamer" / "common" / "system"
ON_PATH = ROOT / "gossamer" / "installer" / "on_path.py"
"""It runs before the package is installed, and starts a session only for a shell of Linux or macOS."""
INSTEAD = {"os.open": "files.open_descriptor", "os.kill": "the module processes", "os.execvp": "subprocess"}


def problems_in(source: str) -> Iterator[tuple[int, str]]:
    for call in (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call)):
        name, keywords = ast.unparse(call.func), {keyword.arg for keyword in call.keywords}
        arguments_before_encoding = {"read_text": 0, "write_text": 1}.get(getattr(call.func, "attr", ""))
        if name in INSTEAD:
            yield call.lineno, f"use {INSTEAD[name]}"
        elif "start_new_session" in keywords:
            yield call.lineno, "use processes.DETACHED"
        elif len(call.args) == arguments_before_encoding and "encoding" not in keywords:
            yield call.lineno, "name the encoding"


def test_the_search_finds_each_kind() -> None:
    source = "os.open(a)\nPopen(start_new_session=1)\na.read_text()\na.write_text(b)\na.read_text('utf-8')"
    assert [line for line, _ in problems_in(source)] == [1, 2, 3, 4]


def test_only_the_system_package_makes_such_calls() -> None:
    found = [
        f"{file.relative_to(ROOT)}:{line}: {advice}"
        for file in source_files()
        if file.parent != SYSTEM and file != ON_PATH
        for line, advice in problems_in(file.read_text("utf-8"))
    ]
    assert found == []
