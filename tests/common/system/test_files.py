"""Files, locks and permissions. These tests run on every system, and under Wine in ``make test-windows``."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from gossamer.common.buffers import MAPPED_FILE_BYTES_MIN
from gossamer.common.errors import IdentityError
from gossamer.common.private_file import create_private, read_private
from gossamer.common.system import access, files, locks
from gossamer.common.system.names import are_distinct, is_portable_name, is_portable_path
from gossamer.node.downloads.hub_data import HubName
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import AlreadyRunning, Home
from gossamer.node.home.startup_marker import StartupInfo, StartupMarker, read_startup_marker
from gossamer.node.state.account import Account
from gossamer.node.state.checkpoints import Checkpoints

EVERY_BYTE = bytes(range(256)) + b"\r\n\n"
LARGE = EVERY_BYTE * (MAPPED_FILE_BYTES_MIN // len(EVERY_BYTE) + 1)


async def test_stored_bytes_are_not_translated(tmp_path: Path) -> None:
    await LocalDisk(tmp_path).write_atomic("stored", EVERY_BYTE)
    create_private(tmp_path / "private", EVERY_BYTE)
    files.write_text(tmp_path / "text", "é→\n")
    assert (tmp_path / "stored").read_bytes() == (tmp_path / "private").read_bytes() == EVERY_BYTE
    assert (tmp_path / "text").read_bytes() == b"\xc3\xa9\xe2\x86\x92\n"


def test_threads_read_one_descriptor_at_different_offsets(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(EVERY_BYTE)
    descriptor = files.open_descriptor(tmp_path / "file", os.O_RDONLY)

    def read(offset: int) -> bytes:
        buffer = bytearray(40)
        return bytes(buffer[: files.read_at(descriptor, memoryview(buffer), offset)])

    with ThreadPoolExecutor(4) as pool:
        parts = list(pool.map(read, range(300)))
    os.close(descriptor)
    assert parts == [EVERY_BYTE[offset : offset + 40] for offset in range(300)]


async def test_a_mapped_file_can_be_deleted_and_written_again(tmp_path: Path) -> None:
    disk = LocalDisk(tmp_path)
    await disk.write_atomic("blobs/large", LARGE, sync=False)
    view = await disk.view("blobs/large")
    await disk.write_atomic("blobs/large", LARGE)
    await disk.delete("blobs/large")
    assert await disk.list("blobs") == []
    with pytest.raises(FileNotFoundError):
        await disk.read_part("blobs/large", 0, 1)
    await disk.write_parts("blobs", AsyncMock(side_effect=[LARGE, b""]), lambda: "large")
    assert await disk.list("blobs") == [("blobs/large", len(LARGE))]
    await disk.delete("blobs/large")
    assert bytes(view) == LARGE
    del view
    await disk.write_atomic("blobs/small", b"x")
    assert os.listdir(tmp_path / "blobs") == ["small"]


def test_replacing_waits_for_a_reader(tmp_path: Path) -> None:
    (tmp_path / "old").write_bytes(b"old")
    (tmp_path / "new").write_bytes(b"new")
    reader = (tmp_path / "old").open("rb")
    closing = threading.Timer(0.05, reader.close)
    closing.start()
    files.replace(tmp_path / "new", tmp_path / "old", durable=True)
    closing.join()
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [b"new"]


async def test_checkpoints_work_in_a_deep_folder(tmp_path: Path) -> None:
    root = tmp_path / ("deep" * 30)
    checkpoints = Checkpoints(LocalDisk(root))
    for step in (1, 2, 3):
        await checkpoints.save(step, b"state", Account(bytes(32)))
    assert (await checkpoints.load()).step == 3
    files.delete_tree(root)
    assert not root.exists()


def test_a_linked_file_has_the_content_of_its_source(tmp_path: Path) -> None:
    (tmp_path / "source").write_bytes(EVERY_BYTE)
    files.link_or_copy(tmp_path / "source", tmp_path / "target")
    assert (tmp_path / "target").samefile(tmp_path / "source")


def test_a_lock_excludes_others_but_not_readers(tmp_path: Path) -> None:
    (tmp_path / "lock").write_bytes(b"data")
    with (tmp_path / "lock").open("rb") as other:
        with (tmp_path / "lock").open("r+b") as holder:
            assert not locks.is_locked(other.fileno())
            locks.wait_for_lock(holder.fileno())
            assert locks.is_locked(other.fileno())
            with pytest.raises(BlockingIOError):
                locks.try_lock(other.fileno())
            assert other.read() == b"data"
        locks.wait_for_lock(other.fileno())


def test_a_locked_home_names_its_process(tmp_path: Path) -> None:
    home = Home.at(tmp_path)
    with home.lock():
        assert home.lock_holder() == str(os.getpid())
        with pytest.raises(AlreadyRunning, match=f"process {os.getpid()}"), home.lock():
            pass
    assert home.lock_holder() is None


def test_the_startup_marker_is_replaced_and_removed(tmp_path: Path) -> None:
    home = Home.at(tmp_path)
    marker = StartupMarker(home)
    for doing in ("first", "second"):
        marker.write(StartupInfo(pid=os.getpid(), name="", doing=doing, began_unix_s=1e12))
        assert read_startup_marker(home).doing == doing
    left_behind = (tmp_path / "starting.json").read_bytes().replace(b"1000000000000.0", b"1.0")
    marker.close()
    assert os.listdir(tmp_path) == []
    (tmp_path / "starting.json").write_bytes(left_behind)
    assert read_startup_marker(home) is None


def test_an_existing_folder_can_be_restricted(tmp_path: Path) -> None:
    for with_content in (False, True):
        (folder := tmp_path / str(with_content)).mkdir()
        access.restrict_folder(folder, with_content=with_content)
        assert access.other_readers(folder) == ""


def test_private_files_have_no_other_readers(tmp_path: Path) -> None:
    access.create_private_folder(tmp_path / "parent" / "home")
    create_private(key := tmp_path / "parent" / "home" / "key", b"secret")
    assert access.other_readers(key) == access.other_readers(key.parent) == ""
    assert read_private(key, IdentityError, use="", risk="") == b"secret"
    with pytest.raises(FileExistsError):
        create_private(key, b"other")


@pytest.mark.parametrize(
    "name",
    [
        "",
        "..",
        "a/b",
        "..\\x",
        "D:",
        "a:stream",
        "NUL",
        "nul.safetensors",
        "Com1 .txt",
        "a.",
        "a ",
        "a\0",
        "a*",
    ],
)
def test_names_that_are_special_on_some_system_are_not_portable(name: str) -> None:
    assert not is_portable_name(name)
    assert name == "a/b" or not is_portable_path(f"folder/{name}")


def test_ordinary_names_are_portable_and_compared_without_case() -> None:
    assert all(
        map(is_portable_name, ["model-00001-of-00002.safetensors", "config.json", "null", "com10", ".a"])
    )
    assert are_distinct(["a", "b"])
    assert not are_distinct(["Model.safetensors", "model.safetensors"])


def test_a_data_set_is_recognized_whatever_the_separator_of_paths() -> None:
    assert HubName.of(Path("owner/name:config:train"))[:4] == ("owner/name", None, "config", "train")
    assert HubName.of(Path("hf://datasets/owner/name")).repository == "owner/name"
    assert HubName.of(Path("C:/owner/name")) is None
