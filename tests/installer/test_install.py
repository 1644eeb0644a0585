"""A version becomes current only once it is complete. A stand-in for uv creates the environments."""

import platform
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from gossamer.installer import install
from gossamer.installer.installation import Installation, Source
from gossamer.installer.machine import InstallError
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
    free = 10**11

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder, self._patch = folder, monkeypatch
        self.installation = Installation(folder / "program")
        self.installation.versions.mkdir(parents=True)
        (folder / "copy" / ".git").mkdir(parents=True)
        (folder / "copy" / "constraints.txt").write_text("torch==2.16.0\ntorchmetrics==1.9.0\n")
        monkeypatch.setenv("SHELL", "/bin/sh")
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=self.free))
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


@pytest.mark.parametrize(("fails", "cause"), [("packages", "not installed"), ("start", "do not start")])
def test_a_failure_leaves_the_earlier_version(machine: Machine, fails: str, cause: str) -> None:
    machine.install("one")
    with pytest.raises(InstallError, match=cause):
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


@pytest.mark.parametrize(
    ("facts", "cause"),
    [
        ({"system": "Darwin", "machine": "x86_64"}, "no build for Darwin on x86_64"),
        ({"system": "Darwin", "machine": "arm64", "mac_ver": ["13.6"]}, "macOS 14 or later, .* has 13.6"),
        ({"system": "Linux", "libc_ver": ["glibc", "2.27"]}, "glibc 2.28"),
        ({"system": "Windows", "version": "6.3.9600"}, "Windows 10"),
        ({}, "needs 3.0 GB .* 2.0 GB are free"),
    ],
)
def test_an_unfit_machine_is_refused_before_the_download(machine, monkeypatch, facts, cause) -> None:
    machine.free = 2 * 10**9
    for name, value in facts.items():
        monkeypatch.setattr(platform, name, lambda value=value: value)
    with pytest.raises(InstallError, match=cause):
        machine.install("one")
    assert "gossamer[" not in (machine.folder / "calls").read_text()


@pytest.mark.parametrize(("version", "is_old"), [((), True), ((14, 29), True), ((14, 44), False)])
def test_the_runtime_of_an_older_game_is_not_enough(monkeypatch, version, is_old) -> None:
    monkeypatch.setenv("SYSTEMROOT", "C:")
    monkeypatch.setattr(install.machine, "file_version", lambda _: version)
    assert bool(install.machine.runtime_problem()) == is_old


def test_an_old_driver_is_named_and_all_but_pytorch_is_pinned(machine, capsys) -> None:
    (call,) = machine.install("one", gpus=(Gpu("NVIDIA", "RTX 3060", 470),))
    assert "RTX 3060 will not be used, because its driver is too old" in capsys.readouterr().err
    assert "-c tested.txt" in call
    assert (machine.installation.current() / "tested.txt").read_text().split() == ["torchmetrics==1.9.0"]


def test_packages_that_no_kept_version_uses_are_removed(machine) -> None:
    machine.install("one")
    (machine.installation.current() / "lib/python3.14/site-packages/torch-2.dist-info").mkdir(parents=True)
    cache = machine.installation.root / "cache" / "archive-v0"
    for name in ("torch-1", "torch-2"):
        (cache / name / f"{name}.dist-info").mkdir(parents=True)
        (cache.parent / "wheels-v8").mkdir(exist_ok=True)
        (cache.parent / "wheels-v8" / f"{name}.rev").write_text(name)
        (cache.parent / "files-v0").mkdir(exist_ok=True)
        (cache / name / "library").touch()
        (cache.parent / "files-v0" / f"{name}.file").hardlink_to(cache / name / "library")
    machine.install("two")
    assert sorted(each.name for each in cache.parent.glob("*/*")) == [
        "torch-2",
        "torch-2.file",
        "torch-2.rev",
    ]


def test_a_cached_file_with_two_links_saves_its_space_once(machine) -> None:
    machine.free, cache = 2 * 10**9, machine.installation.root / "cache"
    cache.mkdir()
    with (cache / "first").open("wb") as sparse:
        sparse.truncate(6 * 10**8)
    (cache / "second").hardlink_to(cache / "first")
    with pytest.raises(InstallError, match=r"needs 2\.4 GB"):
        install.machine.check_space(machine.installation.root, 3 * 10**9)


def test_a_new_terminal_is_promised_only_if_it_has_the_command(machine, capsys) -> None:
    machine.install("one")
    assert "export PATH=" in capsys.readouterr().err
    (machine.folder / ".profile").write_text('PATH="$HOME/.local/bin:$PATH"')
    machine.install("one")
    assert "open a new terminal" in capsys.readouterr().err


def test_pytorch_follows_the_card_and_its_driver(machine: Machine) -> None:
    (cpu,) = machine.install("one")
    assert f"torch=={TORCH} --torch-backend cpu gossamer[huggingface,4bit] @" in cpu
    (old,) = machine.install("one", gpus=(Gpu("NVIDIA", "RTX 3060", 550, (8, 6)),))
    assert f"torch=={OLDER_TORCH} --torch-backend cu126 gossamer[huggingface,4bit,triton] @" in old
    (new,) = machine.install("one", gpus=(Gpu("NVIDIA", "RTX 3060", 590, (8, 6)),))
    assert f"torch=={TORCH} gossamer[huggingface,4bit,triton] @" in new
    (mirrored,) = machine.install("two", fails="index")
    assert f"torch=={TORCH} gossamer[" in mirrored
