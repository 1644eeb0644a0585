"""An export's target is always either the earlier export or the new one."""

import errno
import os
from pathlib import Path

import pytest

from gossamer.common.errors import GossamerError
from gossamer.training.publish.unfinished import replacing_file, replacing_folder

MINE = {"notes.txt": "mine", ".git/HEAD": "main"}
OLD = {"a.bin": "old", "b.bin": "old", "gone.bin": "old"}
NEW = {"a.bin": "new", "b.bin": "new"}


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def read(folder):
    return {name: (folder / name).read_text() for name in MINE | OLD if (folder / name).exists()}


def export(folder):
    with replacing_folder(folder, lambda name: name.endswith(".bin")) as staging:
        write(staging, NEW)


@pytest.fixture
def folder(tmp_path):
    write(tmp_path / "exports" / "out", MINE | OLD)
    return tmp_path / "exports" / "out"


def test_folder_never_holds_a_mixture(folder, monkeypatch):
    seen, rename = [], Path.replace
    monkeypatch.setattr(Path, "replace", lambda *paths: (rename(*paths), seen.append(read(folder))))
    monkeypatch.chdir(folder)
    export(folder)
    assert seen
    assert all(files in (MINE | OLD, MINE | NEW) for files in seen)
    assert read(Path()) == MINE | NEW, "it is still the working directory"
    assert not list(folder.parent.rglob("*.writing"))


def test_folder_is_replaced_without_hard_links(folder, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", refuse)
    export(folder)
    assert read(folder) == MINE | NEW
    assert not list(folder.parent.rglob("*.writing"))


def test_second_export_does_not_disturb_the_first(folder):
    with replacing_folder(folder, lambda _: False) as staging:
        write(staging, {"a.bin": "first"})
        with pytest.raises(GossamerError, match="another export"):
            export(folder)
    assert read(folder)["a.bin"] == "first"


def test_file_keeps_its_permissions(folder):
    (folder / "a.bin").chmod(0o600)
    with replacing_file(folder / "a.bin") as partial:
        partial.write_text("new")
        assert read(folder)["a.bin"] == "old"
    assert (read(folder)["a.bin"], (folder / "a.bin").stat().st_mode & 0o777) == ("new", 0o600)


def test_pipe_is_not_replaced(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    with replacing_file(tmp_path / "pipe") as path:
        assert path == tmp_path / "pipe"
    assert path.is_fifo()
