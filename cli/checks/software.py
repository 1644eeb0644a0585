"""Checks of the installation: the Python version, the dependencies, the package location and the kernels."""

import platform
import sys
from collections.abc import Iterator, Sequence
from importlib.metadata import PackageNotFoundError, metadata, requires
from importlib.metadata import version as version_of
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

import gossamer
from gossamer.cli.checks.finding import CheckContext, Finding
from gossamer.common.system import shell
from gossamer.installer import machine
from gossamer.p2p.libp2p import unused_packages
from gossamer.training import kernel_answers
from gossamer.training.kernel_library import KernelsUnavailable

DISTRIBUTION = "gossamer"
_WHY_PACKAGES = "with other versions a node may fail in the middle of a run, or use an incompatible protocol"


def check_visual_cpp(_: CheckContext) -> Sequence[Finding]:
    """On Windows, check for the libraries that torch needs and no wheel supplies."""
    if problem := machine.runtime_problem():
        why = "PyTorch cannot start without it"
        return [Finding(check="runtime", level="fail", found=problem, why=why, fix=machine.RUNTIME_FIX)]
    return [Finding(check="runtime", level="ok", found="the Visual C++ runtime is installed")]


def check_python(_: CheckContext) -> Sequence[Finding]:
    try:
        needed = metadata(DISTRIBUTION)["Requires-Python"]
    except PackageNotFoundError:
        return [_not_installed("python")]
    running = platform.python_version()
    fits = Requirement(f"python{needed}").specifier.contains(running, prereleases=True)
    return [
        Finding(
            check="python",
            level="ok" if fits else "fail",
            found=f"Python {running} at {sys.executable}; needed: {needed}",
            why="" if fits else "gossamer needs features that older versions lack",
            fix="" if fits else "create a new environment: python3.14 -m venv .venv    and install into it",
        )
    ]


def check_packages(_: CheckContext) -> Sequence[Finding]:
    """Check that every direct and indirect dependency is installed in a compatible version."""
    try:
        required = list(_requirements())
    except PackageNotFoundError:
        return [_not_installed("packages")]
    wrong = [
        (needed_by, requirement, version)
        for needed_by, requirement, version in required
        if version is None or not requirement.specifier.contains(version, prereleases=True)
    ]
    if not wrong:
        count = len({requirement.name for _, requirement, _ in required})
        return [Finding(check="packages", level="ok", found=f"{count} packages, all in compatible versions")]
    mismatches = [
        f"{requirement.name} is {version or 'missing'}, {needed_by} needs {requirement.specifier or 'it'}"
        for needed_by, requirement, version in wrong
    ]
    install = sorted({f"{requirement.name}{requirement.specifier}" for _, requirement, _ in wrong})
    fix = shell.join(["pip", "install", *install])
    return [Finding(check="packages", level="fail", found="; ".join(mismatches), why=_WHY_PACKAGES, fix=fix)]


def check_modules(_: CheckContext) -> Sequence[Finding]:
    """Report which installation is running."""
    folder = Path(gossamer.__file__).resolve().parents[1]
    return [Finding(check="modules", level="ok", found=f"all from {folder}")]


def check_kernels(_: CheckContext) -> Sequence[Finding]:
    """Check that the C kernels load and give their known answers."""
    try:
        variant, _library = kernel_answers.load_checked()
    except KernelsUnavailable as error:
        why, fix = kernel_answers.CONSEQUENCE, kernel_answers.REMEDY
        return [Finding(check="kernels", level="warn", found=str(error), why=why, fix=fix)]
    return [Finding(check="kernels", level="ok", found=f"the {variant} C kernels give the known answers")]


def _requirements() -> Iterator[tuple[str, Requirement, str | None]]:
    """Yield ``(dependent, requirement, installed version)`` for every direct and indirect dependency."""
    pending, seen = [(DISTRIBUTION, frozenset[str]())], set()
    while pending:
        name, extras = pending.pop()
        for text in requires(name) or ():
            requirement = Requirement(text)
            marker = requirement.marker
            if marker is not None and not any(marker.evaluate({"extra": e}) for e in extras | {""}):
                continue
            if name == "libp2p" and requirement.name in unused_packages.EXCLUDED:
                continue
            version = installed_version(requirement.name)
            yield name, requirement, version
            needed = canonicalize_name(requirement.name), frozenset(requirement.extras)
            if version is not None and needed not in seen:
                seen.add(needed)
                pending.append(needed)


def installed_version(name: str) -> str | None:
    try:
        return version_of(name)
    except PackageNotFoundError:
        return None


def _not_installed(check: str) -> Finding:
    return Finding(
        check=check,
        level="warn",
        found="gossamer runs from a folder and is not installed, so its requirements are unknown",
        why=_WHY_PACKAGES,
        fix="in the source folder: make install",
    )
