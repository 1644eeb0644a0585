"""Structural checks: import cycles, private attributes, paths in the manual, and the sizes of folders."""

import ast
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import networkx as nx
import pytest

ROOT = Path(__file__).parents[1]
PACKAGES = (
    "cli",
    "netsim",
    "node",
    "gossip",
    "training",
    "p2p",
    "gossamer/common",
    "gossamer/installer",
    "gossamer/loop",
)
FOLDER_MODULES_MAX = 28


def named(file: Path) -> str:
    return (
        ".".join(file.relative_to(ROOT).with_suffix("").parts)
        .removesuffix(".__init__")
        .removeprefix("gossamer.")
    )


@pytest.fixture(scope="module")
def modules() -> dict[str, Path]:
    return {named(file): file for package in PACKAGES for file in (ROOT / package).rglob("*.py")}


def imported(body: list[ast.stmt], modules: dict[str, Path]) -> Iterator[str]:
    """What is imported as soon as a module is."""
    for statement in body:
        match statement:
            case ast.ImportFrom(module=str(module), names=names) if module.startswith("gossamer."):
                package = module.removeprefix("gossamer.")
                for name in names:
                    whole = f"{package}.{name.name}"
                    yield whole if whole in modules else package
            case ast.If(test=test) if "TYPE_CHECKING" not in ast.unparse(test):
                yield from imported(statement.body, modules)


def test_no_module_needs_one_that_needs_it(modules: dict[str, Path]) -> None:
    graph = nx.DiGraph()
    for name, file in modules.items():
        for other in imported(ast.parse(file.read_text("utf-8")).body, modules):
            if other != name:
                graph.add_edge(name, other)
    assert len(graph) > 200
    assert [circle for circle in nx.strongly_connected_components(graph) if len(circle) > 1] == []


def test_checkers_see_what_everybody_may_see() -> None:
    """A private attribute of the product, read from outside, would keep it from changing."""
    private = [
        f"{file.name}:{node.lineno}"
        for file in (ROOT / "netsim" / "checkers").glob("*.py")
        for node in ast.walk(ast.parse(file.read_text("utf-8")))
        if isinstance(node, ast.Attribute)
        and node.attr.startswith("_")
        and not node.attr.startswith("__")
        and not (isinstance(node.value, ast.Name) and node.value.id == "self")
    ]
    assert private == []


def test_files_that_the_pages_name_are_there() -> None:
    pages = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *(ROOT / "docs").glob("*.md")]
    named_files = {
        (page.name, path)
        for page in pages
        for path in re.findall(
            r"`((?:cli|netsim|node|gossip|gossamer|training|p2p|tests|benchmarks|scripts|examples)/[\w./-]+(?:\.\w+|/))`",
            page.read_text("utf-8"),
        )
    }
    assert len(named_files) > 100
    assert sorted(found for found in named_files if not (ROOT / found[1]).exists()) == []


def test_no_file_imports_a_test_module() -> None:
    """Shared helpers have their own modules, so that a test module can change without breaking others."""
    imports_tests = re.compile(r"^ *(?:from|import) tests\b.*[. ]test_\w+", re.MULTILINE)
    files = [file for folder in ("tests", "benchmarks", "scripts") for file in (ROOT / folder).rglob("*.py")]
    assert len(files) > 200
    assert [file for file in files if imports_tests.search(file.read_text("utf-8"))] == []


def test_no_folder_has_too_many_modules() -> None:
    """A folder that outgrows the limit needs subfolders that name its topics."""
    folders = (*PACKAGES, "tests", "benchmarks", "scripts", "examples")
    counts = Counter(file.parent for folder in folders for file in (ROOT / folder).rglob("*.py"))
    assert len(counts) > 100
    assert {folder: count for folder, count in counts.items() if count > FOLDER_MODULES_MAX} == {}
