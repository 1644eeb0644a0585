"""Finds out where this program came from, so that others can install the same version from there."""

import importlib.metadata
import json
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import url2pathname

from gossamer.common.errors import GossamerError
from gossamer.installer.installation import Installation, Source
from gossamer.installer.scripts import System

WHEEL_TAGS: dict[System, str] = {
    "linux": "manylinux_2_28_x86_64",
    "mac": "macosx_11_0_arm64",
    "windows": "win_amd64",
}
"""As ``make wheels`` names its files."""
GIT_S_MAX = 30.0
_RELEASE = re.compile(r"\d+\.\d+\.\d+")
_NAME_SOURCE = "name the repository or a wheel: --source https://..."


def own_source() -> Source:
    """Return what the install script has recorded, or else pip or uv. The address is empty if nothing is known."""
    if Installation.of_this_program():
        return Source.read(Path(sys.prefix))
    records = (
        each.read_text("direct_url.json") for each in importlib.metadata.distributions(name="gossamer")
    )
    record = json.loads(next(filter(None, records), "{}"))
    url = record.get("url", "")
    address = url2pathname(url, require_scheme=True) if url.startswith("file:") else url
    if "dir_info" in record:
        return Source(address, _git(address, "rev-parse", "HEAD"))
    return Source(address, record.get("vcs_info", {}).get("commit_id", ""))


def source_for_others(own: Source, named: str | None, release: str) -> Source:
    """Return ``own`` at an address that others can reach, which may be ``named``. Raises GossamerError."""
    address = named or own.address
    if not named and address and Path(address).is_dir():
        address = _git(address, "remote", "get-url", "origin") or address
        if address != own.address and not _git(own.address, "branch", "--remotes", "--contains", own.version):
            raise GossamerError(
                f"this version, {own.version[:8]}, is only in {own.address}",
                why="volunteers install the same commit from the repository that you cloned",
                fix=["push the commit", f"or {_NAME_SOURCE}"],
            )
    parts = urlsplit(address)
    if parts.scheme not in (("https", "http", "git") if named else ("https",)):
        raise GossamerError(
            f"volunteers cannot safely install from {address or 'where this program came from'}",
            why="they download your version from the place where you got it, and never from a member",
            fix=_NAME_SOURCE,
        )
    source = Source(parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl())  # without a password
    return source if source.is_wheel else replace(source, version=own.version or f"v{release}")


def for_system(source: Source, system: System) -> Source:
    """A wheel has siblings for the other systems, unless it suits all."""
    if not source.is_wheel or source.address.endswith("-any.whl"):
        return source
    stem, _, tag = source.address.rpartition("-")
    return source if system == "linux" and "linux" in tag else Source(f"{stem}-{WHEEL_TAGS[system]}.whl")


def at_version(source: Source, wanted: str, release: str) -> Source:
    """Return the source of ``wanted``, or of the newest version if that is empty. ``source`` has ``release``."""
    if wanted.endswith(".whl"):
        return Source(wanted)
    if source.is_wheel:
        number = wanted.removeprefix("v") or release
        return Source(re.sub(rf"(?<![\d.]){re.escape(release)}(?!\.?\d)", lambda _: number, source.address))
    return replace(source, version=f"v{wanted}" if _RELEASE.fullmatch(wanted) else wanted)


def _git(folder: str, *arguments: str) -> str:
    """Return the output, or nothing if git is missing or fails."""
    try:
        command = ["git", "-C", folder, *arguments]
        done = subprocess.run(command, capture_output=True, timeout=GIT_S_MAX, check=True)  # noqa: S603
    except OSError, subprocess.SubprocessError:
        return ""
    return done.stdout.decode(errors="replace").strip()
