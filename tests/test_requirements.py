"""The declared dependencies cover every import, exclude broken versions, and install as documented."""

import ast
import importlib.metadata
import re
import shlex
import subprocess
import sys

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from gossamer.p2p.libp2p.unused_packages import EXCLUDED
from gossamer.training.models.definition.extras import BITSANDBYTES, INSTALL, TORCH
from scripts.kernel_build import ZIG
from tests.sources import PYPROJECT, ROOT, source_files

PROJECT = PYPROJECT["project"]
EXTRAS = PROJECT["optional-dependencies"]


def parse_requirements(*lists: list[str]) -> dict[str, Requirement]:
    return {canonicalize_name(each.name): each for lines in lists for each in map(Requirement, lines)}


def script_requirements(*extras: str) -> dict[str, list[Requirement]]:
    """Return the requirements that scripts/requirements.py prints, by package name."""
    script = ROOT / "scripts" / "requirements.py"
    output = subprocess.run(
        [sys.executable, script, *extras], check=True, capture_output=True, text=True
    ).stdout
    by_name: dict[str, list[Requirement]] = {}
    for line in output.splitlines():
        requirement = Requirement(line)
        by_name.setdefault(canonicalize_name(requirement.name), []).append(requirement)
    return by_name


@pytest.mark.parametrize(
    ("name", "version"),
    [
        ("typer", "0.18.0"),
        ("protobuf", "6.32.0"),
        ("cbor2", "6.0.1"),
        ("msgspec", "0.20.0"),  # replace() runs no checks
        ("transformers", "5.1.0"),
        ("peft", "0.21.3"),  # warns for every model
        ("torch", "2.5.1"),  # transformers disables its torch support
    ],
)
def test_broken_versions_are_excluded(name: str, version: str) -> None:
    allowed = parse_requirements(PROJECT["dependencies"], EXTRAS["huggingface"])[name]
    assert not allowed.specifier.contains(version)


def test_every_import_is_a_declared_dependency() -> None:
    distributions = importlib.metadata.packages_distributions()
    known = parse_requirements(PROJECT["dependencies"], EXTRAS["huggingface"], EXTRAS["research"]).keys()
    missing = set()
    for file in source_files():
        for node in ast.walk(ast.parse(file.read_text("utf-8"))):
            names = [each.name for each in node.names] if isinstance(node, ast.Import) else []
            if isinstance(node, ast.ImportFrom) and node.module and not node.level:
                names = [node.module]
            for name in {name.partition(".")[0] for name in names} - sys.stdlib_module_names - {"gossamer"}:
                installed = ["pywin32"] if name.startswith(PYWIN32) else distributions.get(name, [name])
                providers = {canonicalize_name(each) for each in installed}
                if not providers & known and name not in OPTIONAL:
                    missing.add(f"{file.relative_to(ROOT)} imports {name}")
    assert not missing


PYWIN32 = ("win32", "pywintypes", "pythoncom")
OPTIONAL = {"bitsandbytes", "lightning", "pytorch_lightning", "triton"}
"""Packages that are imported only if installed, or only by programs that use them. Otherwise, an error names them."""


def test_script_covers_the_dependencies_of_libp2p() -> None:
    printed = script_requirements("huggingface")
    assert "libp2p" not in printed
    for line in importlib.metadata.requires("libp2p") or []:
        requirement = Requirement(line)
        name = canonicalize_name(requirement.name)
        if name in EXCLUDED:
            assert name not in printed
        elif requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
            assert name in printed
            exact = {str(each) for each in requirement.specifier if "<" in str(each)}
            assert not exact or any(each.specifier for each in printed[name]), line


def test_install_hint_lists_the_huggingface_extra() -> None:
    command, verb, *named = shlex.split(INSTALL)
    assert (command, verb) == ("pip", "install")
    assert {*named, TORCH, f"{BITSANDBYTES}; sys_platform != 'darwin'"} == set(EXTRAS["huggingface"])
    assert EXTRAS["4bit"] == [BITSANDBYTES]


def test_versions_end_at_the_tested_ones() -> None:
    pins = parse_requirements((ROOT / "constraints.txt").read_text().splitlines()[1:])
    for line in PROJECT["dependencies"] + EXTRAS["huggingface"]:
        allowed = Requirement(line)
        tested = Version(str(pins[canonicalize_name(allowed.name)].specifier).removeprefix("=="))
        assert tested in allowed.specifier, line
        minor_breaks = line in EXTRAS["huggingface"] or tested.major == 0
        untested = f"{tested.major}.{tested.minor + 1}" if minor_breaks else f"{tested.major + 1}"
        assert untested not in allowed.specifier or allowed.name in (
            "cryptography",
            "packaging",
            "pywin32",
        ), line


def test_an_own_loop_keeps_its_torch_and_transformers() -> None:
    required = parse_requirements(PROJECT["dependencies"])
    assert "2.99" in required["torch"].specifier
    assert "transformers" not in required


def test_script_expands_nested_extras() -> None:
    dev = script_requirements("dev").keys()
    assert parse_requirements(PROJECT["dependencies"], EXTRAS["huggingface"]).keys() - {"libp2p"} <= dev
    assert {"pytest", "ruff", "transformers"} <= dev
    assert not {"gossamer", "libp2p"} & dev


def test_uv_leaves_out_the_same_packages_in_a_checkout() -> None:
    assert PYPROJECT["tool"]["uv"]["exclude-dependencies"] == EXCLUDED


@pytest.mark.parametrize("page", ["README.md", "docs/INSTALL.md"])
def test_the_documented_scripts_exist_and_install_the_tested_python(page: str) -> None:
    python = (ROOT / ".python-version").read_text().strip()
    assert f">={python}" == PROJECT["requires-python"]
    scripts = re.findall(r"URL/raw/main/([\w/.]+)", (ROOT / page).read_text("utf-8"))
    assert scripts
    for script in scripts:
        assert re.findall(r"\b3\.\d+", (ROOT / script).read_text()) == [python]


def test_triton_for_windows_comes_with_one_version_of_torch() -> None:
    extra = parse_requirements(EXTRAS["triton"])
    assert str(extra["ziglang"].specifier) == str(Requirement(ZIG).specifier)
    (torch,) = extra["torch"].specifier.filter(f"2.{minor}" for minor in range(99))
    (triton,) = extra["triton-windows"].specifier.filter(f"3.{minor}" for minor in range(99))
    assert (torch, triton) == ("2.14", "3.8")  # As in the requirements of torch's wheel for Linux.
    assert torch in Requirement(TORCH).specifier
