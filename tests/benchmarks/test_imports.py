"""Most benchmarks are too long for a test, and mypy does not read them, so a moved name would break them unnoticed."""

import ast
import pkgutil

from tests.sources import ROOT


def imported_names(source):
    for statement in ast.walk(ast.parse(source)):
        if isinstance(statement, ast.ImportFrom) and statement.module.startswith("gossamer."):
            yield from (f"{statement.module}.{name.name}" for name in statement.names)


def exists(name):
    try:
        pkgutil.resolve_name(name)
    except ImportError, AttributeError:
        return False
    return True


def test_every_name_that_a_benchmark_imports_from_the_package_exists():
    files = [file for file in (ROOT / "benchmarks").rglob("*.py") if "node_modules" not in file.parts]
    names = {name for file in files for name in imported_names(file.read_text("utf-8"))}
    assert len(names) > 100
    assert sorted(name for name in names if not exists(name)) == []
