"""The blob quota follows the model, and a node warns at startup if it or the disk is too small."""

import shutil
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from gossamer.gossip.blobs.store import BlobStore
from gossamer.node.estimates.storage_needs import initial_quota, size_storage
from gossamer.node.home.disk import LocalDisk

GIB = 1 << 30


@pytest.mark.parametrize(
    ("setting", "trained", "free", "quota", "warning"),
    [
        (0, 10**8, 100 * GIB, 20 * GIB, None),
        (0, 2 * GIB, 200 * GIB, 160 * GIB, None),
        (0, 2 * GIB, 100 * GIB, 160 * GIB, "the disk may fill up"),
        (20 * GIB, 2 * GIB, 200 * GIB, 20 * GIB, "disk_bytes_max is too low"),
    ],
)
def test_quota_follows_the_model_unless_it_is_set(
    tmp_path, monkeypatch, setting, trained, free, quota, warning
):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=free))
    store = BlobStore(LocalDisk(tmp_path), quota_bytes=initial_quota(setting))
    monkeypatch.setattr("gossamer.node.estimates.storage_needs.log", log := Mock())
    size_storage(store, tmp_path, setting=setting, trained=trained)
    assert store.statistics().quota_bytes == quota
    assert [warning in call.args[0] for call in log.warning.mock_calls] == ([True] if warning else [])


def test_the_disk_must_also_hold_a_larger_optimizer_state(tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=100 * GIB))
    monkeypatch.setattr("gossamer.node.estimates.storage_needs.log", log := Mock())
    store = BlobStore(LocalDisk(tmp_path), quota_bytes=initial_quota(0))
    for extra_state in (0, 3 * GIB):
        size_storage(store, tmp_path, setting=0, trained=GIB, extra_state=extra_state)
        assert log.warning.called == bool(extra_state)
