"""A plan that only states its time does not wait for whole steps of many micro-batches."""

from unittest import mock

import pytest
from msgspec.structs import replace

from gossamer.node.home.config import NodeConfig
from gossamer.node.planning import step_time
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained
from tests.training.streamed_runs import run_on
from tests.training.tiny_models import save_model


@pytest.mark.parametrize(("effort", "timed"), [(step_time.BRIEF, 64), (step_time.SIZING, 100)])
def test_a_long_step_of_adapters_is_timed_in_part(tmp_path, monkeypatch, effort, timed):
    save_model(tmp_path / "base", "llama")
    run, batches = run_on(tmp_path / "base"), []
    spec = replace(run.spec, train=replace(run.spec.train, batch=100))

    def run_slice(trainer, _):
        batches.append(trainer.spec.train.batch)
        return 0.04 * trainer.spec.train.batch

    monkeypatch.setattr(
        step_time, "plan_execution", lambda *_: MemoryPlan("fp32", None, 4, has_frozen_base=True)
    )
    monkeypatch.setattr(step_time, "measure_cost", lambda *_, **__: (mock.Mock(total_s=3.5), None))
    monkeypatch.setattr(step_time, "median_s", lambda step, _: step())
    monkeypatch.setattr(Trainer, "run_slice", run_slice)
    model = step_time.LocalModel(Pretrained.read(run.base), None)

    time = step_time.step_time(
        spec, DataLocation(run.data), model, tmp_path, effort, NodeConfig(device="cpu")
    )
    assert (batches, time.seconds) == ([timed], pytest.approx(4.0))
