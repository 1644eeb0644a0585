"""Deferred deletions, on a simulated disk with Windows' rules."""

import pytest
import trio

from gossamer.common.system.files import FileInUse
from gossamer.netsim.world.disk import SCANNED_S, SimDisk
from gossamer.node.home.deferred_deletes import DeferredDeletes


@pytest.fixture
async def windows() -> SimDisk:
    """A disk with the files f/a and f/b, which the scanner has finished with."""
    disk = SimDisk(windows_rules=True)
    for path in ("f/a", "f/b"):
        await disk.write_atomic(path, b"old")
    await trio.sleep(SCANNED_S)
    return disk


async def test_the_rules_refuse_to_change_files_in_use(autojump_clock: object, windows: SimDisk) -> None:
    view = await windows.view("f/a")
    await windows.write_atomic("f/b", b"scanned")
    for change in (windows.delete("f/a"), windows.write_atomic("f/a", b"new"), windows.delete("f/b")):
        with pytest.raises(FileInUse):
            await change
    del view
    await windows.delete("f/a")


@pytest.mark.parametrize("path", ["f/A", "f/nul", "f/a:b"])
async def test_the_rules_refuse_names(autojump_clock: object, windows: SimDisk, path: str) -> None:
    with pytest.raises(OSError, match="not valid"):
        await windows.write_atomic(path, b"x")


async def test_a_mapped_file_is_hidden_and_deleted_later(autojump_clock: object, windows: SimDisk) -> None:
    disk = DeferredDeletes(windows)
    view = await disk.view("f/a")
    await disk.delete("f/a", "f/b")
    assert (await disk.list("f"), list(windows.files_in("f"))) == ([], ["f/a"])
    with pytest.raises(FileNotFoundError):
        await disk.read("f/a")
    del view
    await disk.write_atomic("g/c", b"x")
    assert windows.files_in("f") == {}


async def test_a_failed_write_does_not_bring_a_deleted_file_back(
    autojump_clock: object, windows: SimDisk
) -> None:
    disk = DeferredDeletes(windows)
    view = await disk.view("f/a")
    await disk.delete("f/a")
    with pytest.raises(FileInUse):
        await disk.write_atomic("f/a", b"new")
    assert await disk.list("f") == [("f/b", len(view))]


@pytest.mark.parametrize("delay_s", [-1.5, -0.5, 0.5, 1.5])
async def test_a_retry_never_deletes_a_file_that_was_written_again(
    autojump_clock: object, windows: SimDisk, delay_s: float
) -> None:
    disk = DeferredDeletes(windows)
    view = await disk.view("f/a")
    await disk.delete("f/a")
    del view
    windows.operation_s = 1.0

    async def later(wait_s: float, call, *arguments: object) -> None:
        await trio.sleep(max(wait_s, 0))
        await call(*arguments)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(later, delay_s, disk.write_atomic, "f/a", b"new")
        nursery.start_soon(later, -delay_s, disk.delete, "f/b")
    await trio.sleep(SCANNED_S)
    await disk.delete("f/other")
    assert await disk.read("f/a") == b"new"
