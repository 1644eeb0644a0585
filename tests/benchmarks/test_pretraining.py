"""The benchmark of pretraining computes transformers' model, and its swarms get the written defaults."""

import importlib.metadata

import pytest
import torch

from benchmarks.quality.lockstep import with_overrides
from benchmarks.quality.pretraining import swarms, workload
from benchmarks.quality.pretraining.__main__ import SWARMS, tables
from benchmarks.quality.pretraining.baselines import Baseline
from benchmarks.quality.pretraining.swarms import ALONE_S, Swarm
from benchmarks.quality.worth.store import Outcome
from gossamer.training.models.forward.packed_inputs import PackedInputs

pytestmark = pytest.mark.skipif(
    importlib.metadata.version("sympy") != workload.SYMPY.version,
    reason="another release of SymPy is installed",
)


@pytest.fixture(scope="module", autouse=True)
def own_folder(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(workload, "FOLDER", tmp_path_factory.mktemp("pretraining"))
        yield


def test_the_fast_forward_pass_equals_that_of_transformers():
    model = Baseline(is_continued=False, share=0.01, batch=4, rate=0.1).train(seed=1).task.model
    two_documents = PackedInputs(torch.arange(100, 120)[None], torch.arange(20)[None] % 12)
    fast = model(two_documents)
    del model.model.forward
    torch.testing.assert_close(fast, model(two_documents), atol=1e-3, rtol=1e-3)


def test_a_swarm_learns_with_the_written_spec(monkeypatch):
    monkeypatch.setattr(swarms, "REAL_PARAMETERS", 1_000_000)
    monkeypatch.setattr(swarms, "ALONE_S", ALONE_S / 40)
    swarm = Swarm("two", (1, 1))
    spec = swarm.spec(1)
    assert spec.train.steps * spec.train.batch * workload.CONTEXT == pytest.approx(workload.TOKENS, rel=0.01)
    assert swarm.train(with_overrides(spec, ["train.steps=20"])).loss < 6


def test_four_members_that_learn_half_as_much_per_token_are_worth_two(monkeypatch):
    monkeypatch.setattr(Baseline, "loss", lambda baseline, *_: 4 - baseline.share)
    monkeypatch.setattr(Swarm, "outcome", lambda *_: Outcome(loss=3.5, time_s=ALONE_S / 4))
    assert "| 3.500 | **2.0** (2.0, 2.0) | 3.000 | **4.0** (4.0, 4.0) |" in tables(SWARMS[:1], None, ())
