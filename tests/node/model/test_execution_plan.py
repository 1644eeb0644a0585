"""A streamed plan states its cost, and a disk that is far too slow is refused before the download."""

from __future__ import annotations

import json

import pytest

from benchmarks.memory.models import MODELS, spec_of
from gossamer.node.home.config import NodeConfig
from gossamer.node.model import execution_plan
from gossamer.node.model.execution_plan import plan_execution
from gossamer.training.devices import speed
from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.inner.memory_plan import FitError

GIB = 1 << 30
CONFIG = json.dumps(MODELS["Llama-3.1-8B"])


@pytest.fixture
def plan_with_disk(monkeypatch, tmp_path):
    machine = DeviceCapabilities("cuda", 8 * GIB, fast_bf16=True, host_memory=4 * GIB)
    monkeypatch.setattr(execution_plan, "detect_capabilities", lambda _: machine)
    monkeypatch.setattr(speed, "operations_per_s", lambda *_: 30e12)

    def plan(read_bytes_per_s, **settings):
        monkeypatch.setattr(speed, "read_bytes_per_s", read_bytes_per_s)
        return plan_execution(NodeConfig(device="cpu", **settings), spec_of(), CONFIG, tmp_path / "run")

    return plan


def test_a_fast_disk_hides_behind_the_computation(plan_with_disk, tmp_path):
    summary = plan_with_disk({tmp_path / "run": 14e9}.get).summary
    assert "streamed from disk, 2,048 tokens per pass" in summary
    assert summary.endswith("at 14,000 MB/s, expect about 400 tokens/s, 100% of the speed without streaming")


def test_a_slower_disk_states_its_cost(plan_with_disk, tmp_path):
    summary = plan_with_disk({tmp_path / "base": 500e6}.get, base_path=tmp_path / "base").summary
    assert "at 500 MB/s, expect about 45 tokens/s, 11% of the speed" in summary
    assert "train.accumulate" in summary


def test_a_hopeless_disk_is_refused_unless_the_user_insists(plan_with_disk):
    with pytest.raises(FitError, match=r"about 13 minutes instead of 5\.1 s") as refused:
        plan_with_disk(lambda _: 30e6)
    assert "30 MB/s" in refused.value.why
    assert "base_streaming = disk" in refused.value.fix
    assert plan_with_disk(lambda _: 30e6, base_streaming="disk").stream_from == "disk"


def test_a_disk_that_cannot_be_measured_does_not_prevent_training(plan_with_disk):
    def read_only(_):
        raise PermissionError

    assert "tokens/s" not in plan_with_disk(read_only).summary


def test_the_disk_is_measured_before_and_after_the_download_without_leaving_files(tmp_path, monkeypatch):
    monkeypatch.setattr(speed, "SCRATCH_BYTES", speed.READ_BLOCK_BYTES)
    assert speed.read_bytes_per_s(tmp_path / "not" / "yet") > 0
    assert not list(tmp_path.iterdir())
    (tmp_path / "model.safetensors").write_bytes(bytes(1 << 20))
    monkeypatch.setattr(speed.tempfile, "TemporaryFile", None)
    assert speed.read_bytes_per_s(tmp_path) > 0
