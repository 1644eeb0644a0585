"""Interrupted downloads of large files resume, and those of small ones leave nothing in the Hugging Face cache."""

import random

import pytest
import trio
from huggingface_hub import constants
from huggingface_hub.utils import WeakFileLock

from gossamer.common.errors import GossamerError
from gossamer.node.downloads import hub
from gossamer.node.downloads.partial_downloads import without_partial_files
from tests.node.downloads.hub_mock import NAME, open_hub

FILE, WEIGHTS = "model.safetensors", random.Random(0).randbytes(3 * hub.READ_BYTES)


@pytest.fixture
def served(tmp_path, monkeypatch):
    (tmp_path / "config.json").write_text("{}")
    (tmp_path / FILE).write_bytes(WEIGHTS)
    with open_hub(tmp_path, tmp_path / "cache", monkeypatch) as mock:
        yield mock


async def download_a_third(served):
    model = await hub.find_model(NAME, None)
    served.bytes_left = hub.READ_BYTES
    with pytest.raises(hub.HubSilent):
        await hub.download_large(model, [FILE])
    served.bytes_left, served.ranges = None, []
    return model


async def test_a_large_download_resumes_after_a_restart_and_a_stall(served, log_entries):
    model = await download_a_third(served)
    served.stalls = 1
    await hub.download_large(model, [FILE])
    assert served.ranges == [(hub.READ_BYTES, len(WEIGHTS))] * 2
    assert (hub.downloaded(NAME, None) / FILE).read_bytes() == WEIGHTS
    assert [entry["size"] for entry in log_entries if "size" in entry] == ["3.0 MiB", "2.0 MiB"]
    assert not any("xet" in request for request in served.requests)


async def test_a_damaged_partial_file_is_deleted(served, tmp_path):
    model = await download_a_third(served)
    next(tmp_path.rglob("*.partial")).write_bytes(b"damaged")
    with pytest.raises(GossamerError, match="damaged"):
        await hub.download_large(model, [FILE])
    await hub.download_large(model, [FILE])
    assert (hub.downloaded(NAME, None) / FILE).read_bytes() == WEIGHTS


async def test_a_cache_without_links_holds_a_file_once(served, tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_SYMLINKS", True)
    await hub.download_large(await hub.find_model(NAME, None), [FILE])
    copies = [file for file in (tmp_path / "cache").rglob("*") if file.stat().st_size == len(WEIGHTS)]
    assert copies == [hub.downloaded(NAME, None) / FILE]


async def test_a_cancelled_download_deletes_its_partial_file(tmp_path, monkeypatch):
    (tmp_path / "config.json").write_text("{}")
    (tmp_path / "tokenizer.json").write_text("[]")
    with open_hub(tmp_path, tmp_path / "cache", monkeypatch) as mock:
        monkeypatch.setattr(constants, "HF_HUB_DOWNLOAD_TIMEOUT", 300)
        model = await hub.find_model(NAME, None)
        mock.stalls = 1
        async with trio.open_nursery() as nursery:
            nursery.start_soon(hub.download, model, ["tokenizer.json"])
            while mock.stalls:
                await trio.sleep(0.01)
            assert list(tmp_path.rglob("*.incomplete"))
            nursery.cancel_scope.cancel()
        assert not list(tmp_path.rglob("*.incomplete"))


def test_the_files_of_killed_downloads_are_deleted_and_active_ones_stay(tmp_path):
    blobs, locks = tmp_path / "models--a--b" / "blobs", tmp_path / ".locks" / "models--a--b"
    blobs.mkdir(parents=True)
    locks.mkdir(parents=True)
    for name in ("complete", "active.01.incomplete", "killed.02.incomplete", "lockless.03.incomplete"):
        (blobs / name).touch()
    (locks / "killed.lock").touch()
    with WeakFileLock(locks / "active.lock"), without_partial_files(blobs.parent):
        assert {file.name for file in blobs.iterdir()} == {"complete", "active.01.incomplete"}
