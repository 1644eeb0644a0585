"""Volunteers and updates get their version from where this one came."""

import subprocess
from pathlib import Path

import pytest

from gossamer.common.errors import GossamerError
from gossamer.installer.installation import Source
from gossamer.installer.sources import WHEEL_TAGS, at_version, for_system, source_for_others
from scripts.kernel_build import ZIG_TARGETS

REPOSITORY = "https://example.org/gossamer"
WHEEL = "https://10.0.8.0/v0.8.0/gossamer-0.8.0-py3-none-manylinux_2_28_aarch64.whl"


def test_a_password_is_not_passed_on() -> None:
    own = Source("https://ada:secret@example.org/gossamer", "abc")
    assert source_for_others(own, None, "0.8.0") == Source(REPOSITORY, "abc")


@pytest.mark.parametrize("address", ["", "/home/ada/g.whl", "git@example.org:g.git", "http://example.org/g"])
def test_a_source_that_others_cannot_use_must_be_named(address: str) -> None:
    with pytest.raises(GossamerError) as refusal:
        source_for_others(Source(address), None, "0.8.0")
    assert "--source" in refusal.value.fix
    assert source_for_others(Source(address), REPOSITORY, "0.8.0") == Source(REPOSITORY, "v0.8.0")


def test_a_clone_stands_for_its_origin_once_its_commit_is_there(tmp_path: Path) -> None:
    def git(*arguments: str) -> str:
        identity = "-c", "user.name=Ada", "-c", "user.email=ada@example.org"
        return subprocess.check_output(["git", "-C", tmp_path, *identity, *arguments], text=True).strip()

    git("init")
    git("remote", "add", "origin", REPOSITORY)
    git("commit", "--allow-empty", "--message", "First")
    own = Source(str(tmp_path), git("rev-parse", "HEAD"))
    with pytest.raises(GossamerError, match="only in"):
        source_for_others(own, None, "0.8.0")
    git("update-ref", "refs/remotes/origin/main", "HEAD")
    assert source_for_others(own, None, "0.8.0") == Source(REPOSITORY, own.version)


def test_each_system_gets_its_wheel() -> None:
    assert set(WHEEL_TAGS.values()) <= set(ZIG_TARGETS)
    assert for_system(Source(WHEEL), "linux") == Source(WHEEL)
    assert for_system(Source(WHEEL), "windows").address.endswith("/gossamer-0.8.0-py3-none-win_amd64.whl")
    assert for_system(Source(REPOSITORY, "abc"), "mac") == Source(REPOSITORY, "abc")


@pytest.mark.parametrize(
    ("address", "wanted", "expected"),
    [
        (REPOSITORY, "", Source(REPOSITORY)),
        (REPOSITORY, "0.9.1", Source(REPOSITORY, "v0.9.1")),
        (REPOSITORY, "main", Source(REPOSITORY, "main")),
        (REPOSITORY, WHEEL, Source(WHEEL)),
        (WHEEL, "", Source(WHEEL)),
        (
            WHEEL,
            "v0.9.1",
            Source("https://10.0.8.0/v0.9.1/gossamer-0.9.1-py3-none-manylinux_2_28_aarch64.whl"),
        ),
    ],
)
def test_a_version_is_found_at_the_same_place(address: str, wanted: str, expected: Source) -> None:
    assert at_version(Source(address, "abc"), wanted, "0.8.0") == expected
