"""On a GPU that waits for its host, a first run has the length that was asked for."""

from types import SimpleNamespace

import pytest
import trio

from gossamer.node.base.base import spec_based_on
from gossamer.node.base.execution_plan import plan_execution
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.length import EVALUATIONS
from gossamer.node.planning.new_run import plan_run
from gossamer.node.planning.request import LengthRequest, RunRequest
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.devices import speed
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.defaults import TOKENS_PER_STEP
from gossamer.training.tokens.run_rules import with_run_rules
from tests.devices.stand_in import NAME
from tests.node.downloads import hub_mock

OPERATOR_S, RUN_S = 5e-4, 15.0


def test_a_first_run_lasts_as_long_as_asked(stand_in, lora_run, tmp_path, monkeypatch):
    def clock():
        return OPERATOR_S * stand_in.operators

    monkeypatch.setattr(speed, "time", SimpleNamespace(perf_counter=clock))
    monkeypatch.setattr(speed, "operations_per_s", lambda *_: 1e14)
    config = NodeConfig(
        device=NAME, fast_paths=False
    )  # Otherwise the stand-in attends to each document in turn.
    names = {"name": "timed", "model": hub_mock.NAME, "data": lora_run.data, "lora": True}
    allocated = stand_in.allocated
    with hub_mock.open_hub(lora_run.base, tmp_path / "hub", monkeypatch) as hub:
        estimate = plan_run(RunRequest(**names), config, lambda _: None).length.step
        assert not hub.downloaded_weights
        plan = plan_run(RunRequest(**names, length=LengthRequest(time_s=RUN_S)), config, lambda _: None)
    assert plan.length.step.is_timed
    assert stand_in.allocated <= allocated + 1024, "the timed model is freed"
    assert plan.spec.step_tokens > TOKENS_PER_STEP / 2, "a smaller step would take just as long"
    assert estimate.seconds > plan.length.step.seconds / 5

    spec = trio.run(spec_based_on, plan.spec, lora_run.base)
    data = with_run_rules(DataLocation(lora_run.data, cache=tmp_path / "tokens"), spec)
    memory = plan_execution(config, spec, Pretrained.read(lora_run.base).config)
    trainer = Trainer.build(spec, data, device=NAME, plan=memory, folder=lora_run.base)
    began_s = clock()
    trainer.run_slice(spec.train.steps)
    for _ in range(EVALUATIONS):
        trainer.evaluate()
    assert clock() - began_s == pytest.approx(RUN_S, rel=0.3)
