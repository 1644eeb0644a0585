"""A version becomes current only once it is complete. A stand-in for uv creates the environments."""

import subprocess
import sys
from pathlib import Path

import pytest

from gossamer.installer import install
from gossamer.installer.installation import Installation, Source
from gossamer.training.devices.torch_builds import OLDER_TORCH, TORCH, Gpu

UV = """#!/bin/sh
echo "$*" >> "$HOME/calls"
case "$*" in
venv*) for folder; do :; done; mkdir -p "$folder/bin"
    printf '#!/bin/sh\\necho %s; [ "$FAILS" != start ]\\n' "$(cat "$HOME/copy/.git/HEAD")" > "$folder/bin/python"
    chmod +x "$folder/bin/python"; ln "$folder/bin/python" "$folder/bin/gossamer" ;;
*--dry-run*) [ "$FAILS" != index ] ;;
pip*) [ "$FAILS" != packages ] ;;
esac
"""


class Machine:
    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder, self._patch = folder, monkeypatch
        self.installation = Installation(folder / "program")
        self.installation.versions.mkdir(parents=True)
        (folder / "copy" / ".git").mkdir(parents=True)
        (folder / "uv").write_text(UV)
        (folder / "uv").chmod(0o755)
        monkeypatch.setenv("UV", str(folder / "uv"))
        monkeypatch.setenv("HOME", str(folder))
        monkeypatch.setattr(install, "COPY", folder / "copy")

    def install(self, commit: str, fails: str = "", gpus: tuple[Gpu, ...] = ()) -> list[str]:
        """Return the calls of ``uv pip install``."""
        (self.folder / "copy/.git/HEAD").write_text(commit)
        (self.folder / "calls").write_text("")
        self._patch.setenv("FAILS", fails)
        self._patch.setattr(install.torch_builds, "find_gpus", lambda: gpus)
        install.install(self.installation, "https://example.org/g")
        return [line for line in (self.folder / "calls").read_text().splitlines() if "gossamer[" in line]

    def started(self) -> str:
        return subprocess.run(
            [self.folder / ".local/bin/gossamer"], capture_output=True, text=True
        ).stdout.strip()

    def commits(self) -> set[str]:
        return {Source.read(each).version for each in self.installation.versions.iterdir()}


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    return Machine(tmp_path, monkeypatch)


@pytest.mark.parametrize("fails", ["packages", "start"])
def test_a_failure_leaves_the_earlier_version(machine: Machine, fails: str) -> None:
    machine.install("one")
    with pytest.raises(subprocess.CalledProcessError):
        machine.install("two", fails)
    assert (machine.started(), machine.commits()) == ("one", {"one"})


def test_an_installed_version_is_reused_unless_it_is_broken(machine: Machine) -> None:
    assert machine.install("one")
    assert machine.install("two")
    assert not machine.install("one")
    assert machine.started() == "one"
    (machine.installation.current() / "bin/python").unlink()
    assert machine.install("one")


def test_only_the_previous_version_and_those_in_use_are_kept(machine: Machine) -> None:
    machine.install("one")
    waiting = [sys.executable, "-c", "input()", str(machine.installation.current() / "bin/gossamer")]
    with subprocess.Popen(waiting, stdin=subprocess.PIPE) as node:
        for commit in ("two", "three", "four", "four"):
            machine.install(commit)
        node.communicate(b"\n")
    assert (machine.started(), machine.commits()) == ("four", {"one", "three", "four"})


def test_pytorch_follows_the_card_and_its_driver(machine: Machine) -> None:
    (cpu,) = machine.install("one")
    assert f"torch=={TORCH} --torch-backend cpu gossamer[huggingface,4bit] @" in cpu
    (old,) = machine.install("one", gpus=(Gpu("NVIDIA", "RTX 3060", 550, (8, 6)),))
    assert f"torch=={OLDER_TORCH} --torch-backend cu126 gossamer[huggingface,4bit,triton] @" in old
    (new,) = machine.install("one", gpus=(Gpu("NVIDIA", "RTX 3060", 590, (8, 6)),))
    assert f"torch=={TORCH} gossamer[huggingface,4bit,triton] @" in new
    (mirrored,) = machine.install("two", fails="index")
    assert f"torch=={TORCH} gossamer[" in mirrored
