"""What pyproject.toml asks for: everything that is imported, nothing that does not work, and nothing to compile."""

from __future__ import annotations

import ast
import importlib.metadata
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from gossamer.training.models.extras import INSTALL

ROOT = Path(__file__).parents[1]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PROJECT = PYPROJECT["project"]
EXTRAS = PROJECT["optional-dependencies"]
PACKAGES = [each.rstrip("*") for each in PYPROJECT["tool"]["setuptools"]["packages"]["find"]["include"]]


def asked_for(*lists: list[str]) -> dict[str, Requirement]:
    return {canonicalize_name(each.name): each for lines in lists for each in map(Requirement, lines)}


def printed(*extras: str) -> dict[str, list[Requirement]]:
    """What scripts/requirements.py says, by name."""
    script = ROOT / "scripts" / "requirements.py"
    said = subprocess.run(
        [sys.executable, script, *extras], check=True, capture_output=True, text=True
    ).stdout
    found: dict[str, list[Requirement]] = {}
    for line in said.splitlines():
        requirement = Requirement(line)
        found.setdefault(canonicalize_name(requirement.name), []).append(requirement)
    return found


@pytest.mark.parametrize(
    ("name", "version"),
    [
        ("typer", "0.18.0"),
        ("protobuf", "6.32.0"),
        ("cbor2", "6.0.1"),
        ("miniupnpc", "2.3.0"),
        ("msgspec", "0.20.0"),  # replace() runs no checks
        ("transformers", "5.1.0"),
        ("peft", "0.21.3"),  # warns at every model
        ("torch", "2.5.1"),  # transformers does without it then
    ],
)
def test_versions_that_do_not_work_are_not_allowed(name: str, version: str) -> None:
    allowed = asked_for(PROJECT["dependencies"], EXTRAS["huggingface"])[name]
    assert not allowed.specifier.contains(version)


def test_whatever_is_imported_is_asked_for() -> None:
    distributions = importlib.metadata.packages_distributions()
    known = asked_for(PROJECT["dependencies"], EXTRAS["huggingface"], EXTRAS["research"]).keys()
    missing = set()
    for file in (file for package in PACKAGES for file in (ROOT / package).rglob("*.py")):
        for node in ast.walk(ast.parse(file.read_text())):
            names = [each.name for each in node.names] if isinstance(node, ast.Import) else []
            if isinstance(node, ast.ImportFrom) and node.module and not node.level:
                names = [node.module]
            for name in {name.partition(".")[0] for name in names} - sys.stdlib_module_names - {*PACKAGES}:
                found = {canonicalize_name(each) for each in distributions.get(name, [name])}
                if not found & known and name not in OPTIONAL:
                    missing.add(f"{file.relative_to(ROOT)} imports {name}")
    assert not missing


OPTIONAL = {"bitsandbytes"}
"""Imported where it is there, and asked for by name otherwise."""


def test_without_a_compiler_everything_is_there_that_libp2p_asks_for() -> None:
    found = printed("huggingface")
    assert "libp2p" not in found
    for line in importlib.metadata.requires("libp2p") or []:
        requirement = Requirement(line)
        name = canonicalize_name(requirement.name)
        if requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
            assert name in found
            exact = name == "fastecdsa" or {str(each) for each in requirement.specifier if "<" in str(each)}
            assert not exact or any(each.specifier for each in found[name]), line


def test_the_advice_to_install_an_extra_names_what_is_in_it() -> None:
    command, verb, *named = shlex.split(INSTALL)
    assert (command, verb) == ("pip", "install")
    assert sorted(named) == sorted(EXTRAS["huggingface"])


def test_extras_are_printed_with_what_they_are_made_of() -> None:
    dev = printed("dev").keys()
    assert asked_for(PROJECT["dependencies"], EXTRAS["huggingface"]).keys() - {"libp2p"} <= dev
    assert {"pytest", "ruff", "transformers"} <= dev
    assert not {"gossamer", "libp2p"} & dev


def test_the_documented_install_line_matches_the_project() -> None:
    pages = [ROOT / "README.md", ROOT / "docs" / "INSTALL.md"]
    (line,) = {
        line for page in pages for line in page.read_text().splitlines() if "| uv tool install" in line
    }
    words = shlex.split(line)
    assert words[1:2] == PYPROJECT["tool"]["uv"]["override-dependencies"]
    assert words[words.index("--python") + 1].startswith(PROJECT["requires-python"])
    assert Requirement(words[-1].replace("URL", "https://example.org/x")).extras == {"huggingface"}
