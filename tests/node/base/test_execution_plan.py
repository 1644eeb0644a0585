"""A streamed plan states its cost, and a machine that cannot train is refused before the download."""

import json

import pytest
from msgspec.structs import replace

from benchmarks.memory.models import MODELS, spec_of
from gossamer.node.base import execution_plan
from gossamer.node.base.execution_plan import plan_execution, plan_for_founder
from gossamer.node.home.config import NodeConfig
from gossamer.training.devices import speed
from gossamer.training.inner.memory.memory_plan import FitError
from gossamer.training.spec.run_spec import parse_run_spec
from tests.training.inner.cards import card

GIB = 1 << 30
CONFIG = json.dumps(MODELS["Llama-3.1-8B"])
ONE_BYTE = """
name = "one-byte"
model = { kind = "huggingface", context = 1024, lora = {} }
data.source = "text"
train.batch = 2
one_byte = {}
"""


@pytest.fixture
def plan_with_disk(monkeypatch, tmp_path):
    machine = card(6.9, ram_gib=4)
    monkeypatch.setattr(execution_plan, "detect_capabilities", lambda _: machine)
    monkeypatch.setattr(speed, "operations_per_s", lambda *_: 30e12)
    monkeypatch.setattr(speed, "operator_s", lambda _: 0.0)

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


@pytest.mark.parametrize(
    ("memory_gib", "disk_bytes_per_s", "cause"),
    [(3.4, 14e9, "only forward passes fit in memory"), (13.4, 30e6, "30 MB/s")],
)
def test_refusal_to_start_a_one_byte_run_names_the_cause(
    monkeypatch, tmp_path, memory_gib, disk_bytes_per_s, cause
):
    machine = card(memory_gib, ram_gib=4)
    monkeypatch.setattr(execution_plan, "detect_capabilities", lambda _: machine)
    monkeypatch.setattr(speed, "operations_per_s", lambda *_: 30e12)
    monkeypatch.setattr(speed, "operator_s", lambda _: 0.0)
    monkeypatch.setattr(speed, "read_bytes_per_s", lambda _: disk_bytes_per_s)
    config, spec = NodeConfig(device="cpu", base_path=tmp_path), parse_run_spec(ONE_BYTE)
    with pytest.raises(FitError) as refused:
        plan_for_founder(config, spec, CONFIG)
    assert cause in refused.value.why

    pinned = replace(spec.model, files="cd" * 32, files_bytes=16 * 10**9, parameters=8 * 10**9)
    calibrated = replace(spec, model=pinned, one_byte=replace(spec.one_byte, base="ab" * 32))
    assert plan_execution(config, calibrated, CONFIG).forward_only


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
