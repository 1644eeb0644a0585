"""The benchmark of pretraining computes transformers' model, and its swarms get the written defaults."""

import importlib.metadata
import re

import pytest
import torch
from msgspec.structs import replace

from benchmarks.quality.pretraining import jobs, rows, timing, workload
from benchmarks.quality.pretraining.baselines import Baseline
from benchmarks.quality.pretraining.jobs import TinyJob
from benchmarks.quality.pretraining.report import Report
from benchmarks.quality.pretraining.rows import ROWS, Row
from benchmarks.quality.pretraining.swarms import ALONE_S, Member, Swarm
from benchmarks.quality.pretraining.team import Turns
from benchmarks.quality.pretraining.timing import Cycle, Input, TimedMerge
from benchmarks.quality.worth.store import Outcome
from gossamer.node.planning.shared_data import with_shared_data
from gossamer.training.models.forward.packed_inputs import PackedInputs

pytestmark = pytest.mark.skipif(
    importlib.metadata.version("sympy") != workload.SYMPY.version,
    reason="another release of SymPy is installed",
)


@pytest.fixture(scope="module", autouse=True)
def own_folder(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(workload, "FOLDER", tmp_path_factory.mktemp("pretraining"))
        patch.setattr(workload, "TEXT_CHARACTERS", 600_000)
        for module in (workload, jobs):
            patch.setattr(module, "HELD_OUT_BYTES", 16 << 10)
        patch.setattr(rows, "CYCLES", workload.FOLDER / "cycles.jsonl")
        yield


def test_the_fast_forward_pass_equals_that_of_transformers():
    trainer = TinyJob().trainer(Baseline(TinyJob(), length=0.01, rate=5).spec(1))
    trainer.run_slice(30)
    model = trainer.task.model
    two_documents = PackedInputs(torch.arange(100, 120)[None], torch.arange(20)[None] % 12)
    fast = model(two_documents)
    del model.model.forward
    torch.testing.assert_close(fast, model(two_documents), atol=1e-3, rtol=1e-3)


@pytest.mark.parametrize("steps", [0, 50_000])
def test_the_compiled_steps_equal_those_of_the_production_trainer_in_turn(steps, monkeypatch):
    monkeypatch.setattr("gossamer.training.inner.execution.SPARSE_LOGITS_BELOW", 2 if steps else 0)
    job = TinyJob(steps)
    teams = job.team(job.spec(1), 3), Turns(job.trainer(job.spec(1)), 3)
    whole = slice(0, teams[0].layout.total)
    start = teams[0].read(0, whole).clone()
    for team in teams:
        for step in range(12):
            team.step({0: 1.0, 1: 1.5, 2: 1.2} if step % 3 else {0: 1.0, 2: 1.3}, 1000)
            if step == 5:
                team.add(1, torch.full([100], 0.01), slice(20_000, 20_100))
                team.restart(2)
    for member in range(3):
        fast, production = (team.read(member, whole) - start for team in teams)
        assert (fast - production).norm() < 0.01 * production.norm()


def test_the_published_rows_take_the_steps_of_the_real_model():
    for name in ("four", "sixteen"):
        assert ROWS[name].spec(1).train.steps == ROWS[name].swarm.real_spec().train.steps


ALONE = Cycle(
    duration_s=40,
    merges=[TimedMerge([at], [Input(0, 10 * at + 1, 99)], [10 * at + 8]) for at in range(4)],
    busy_share=1,
    away_s=0,
    sent_bytes_per_s=0,
)


def test_merges_of_signs_in_rotation_cost_a_member_alone_nothing():
    row = Row(Swarm((Member(),), alone_s=400), TinyJob(), changes=("train.steps=40",))
    spec = row.spec(1)
    assert spec.sends_signs
    trainer = TinyJob().trainer(spec)
    trainer.run_slice(40)
    assert row.replay(spec, ALONE).loss == pytest.approx(trainer.evaluate(), abs=0.01)


def test_a_replay_agrees_with_whole_nodes(tmp_path, monkeypatch):
    monkeypatch.setattr(timing, "ROTATIONS", 1)
    swarm = Swarm((Member(up_mbit=1.5),) * 2, millions=34, alone_s=400)
    row = Row(swarm, TinyJob(), changes=("train.steps=100",), times_own_steps=True)
    replayed = row.outcome("two", 1, tmp_path / "kept.jsonl")
    # Nodes end by the epochs, so those must shrink with the steps.
    whole = TinyJob().spec(1)
    shared = replace(whole.shared_data, epochs=whole.shared_data.epochs * 100 / whole.train.steps)
    on_nodes = row.train_nodes(with_shared_data(row.spec(1), shared))
    assert replayed.loss < 5
    assert replayed.loss == pytest.approx(on_nodes.loss, abs=0.25)


def test_four_members_that_learn_as_much_as_in_a_longer_run_are_worth_its_length(monkeypatch, tmp_path):
    monkeypatch.setattr(Baseline, "loss", lambda baseline, *_: 4 - baseline.length)
    monkeypatch.setattr(Row, "outcome", lambda *_: Outcome(loss=2.5, time_s=ALONE_S / 2))
    monkeypatch.setattr(Row, "cycle", lambda *_: ALONE)
    report = Report(tmp_path / "kept.jsonl", [1])
    report.add_swarm("four", ROWS["four"])
    report.add_data_parallel("four", ROWS["four"])
    assert "| 2.500 | 3.00 |" in report.tables()
    assert "| 3.000 | 4.00 |" in report.tables()


def test_the_plot_follows_one_machine_until_it_reaches_the_swarms_loss(monkeypatch, tmp_path):
    def ending_at(loss):
        return Outcome(loss=loss, time_s=10 * 3600, curve=((0.5, loss + 1), (1.0, loss)))

    monkeypatch.setattr(Baseline, "outcome", lambda baseline, *_: ending_at(4 - baseline.length))
    monkeypatch.setattr(Row, "outcome", lambda _row, _name, seed, _file: ending_at(2 + seed / 2.5))
    report = Report(tmp_path / "kept.jsonl", [1, 2])
    file = tmp_path / "plot.svg"
    report.plot({"four": ROWS["four"]}, file)
    hours = re.findall(r">(\d+) hours<", file.read_text("utf-8"))
    assert list(map(int, hours)) == [round(ALONE_S / 3600), round(1.5 * ALONE_S / 3600), 10]

    monkeypatch.setattr(Row, "outcome", lambda *_: Outcome(loss=2.5))
    with pytest.raises(SystemExit, match="4 members"):
        report.plot({"four": ROWS["four"]}, file)
