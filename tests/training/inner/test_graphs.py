"""Steps through graphs give what ordinary steps give, and graphs yield their memory."""

import dataclasses
import weakref
from unittest import mock

import numpy as np
import pytest
import torch

from benchmarks.memory import cards
from benchmarks.throughput.table import TEACHING
from gossamer.training.chat.decoding import Decoder, with_weights
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.devices import graphs
from gossamer.training.inner import loss
from gossamer.training.inner.checks import pass_check
from gossamer.training.inner.execution import completed
from gossamer.training.inner.language_task import packed_batch
from gossamer.training.inner.memory.memory_estimate import memory_needed
from gossamer.training.inner.planner import Preferences, plan_memory
from gossamer.training.models.definition import host_tables
from gossamer.training.models.forward.packed_inputs import PackedInputs
from gossamer.training.tokens.dataset import PackedSequences
from tests.devices import runs
from tests.devices.runs import relative_error
from tests.devices.traced_graphs import traces as traces
from tests.training import streamed_runs

CPU = torch.device("cpu")


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    folder = tmp_path_factory.mktemp
    return {
        "documents": streamed_runs.make_run(folder("documents"), streamed_runs.KINDS["dense"]),
        "conversations": runs.make_run(folder("conversations")),
        "all weights": runs.make_run(folder("all"), lora=""),
    }


def recording(run, **plan):
    trainer = run.trainer("cpu", **plan)
    assert trainer.record(only_if_faster=False) is None
    return trainer


def replayed_row(length, seed):
    rng = np.random.default_rng(seed)
    targets = np.concatenate([np.tile(np.arange(3, 11), (1, length, 1)), rng.random((1, length, 8)) / 8], 2)
    targets[:, : length // 3] = IGNORE_INDEX
    positions = np.r_[:4, : length - 4][None]
    return packed_batch(
        PackedSequences(rng.integers(3, 50, (1, length)), positions, targets.astype(np.float32))
    )


@pytest.mark.parametrize(
    ("job", "plan"),
    [
        ("documents", {"rows": 1, "checkpoint_activations": True}),
        ("documents", {"autocast": "fp16"}),
        ("conversations", {"rows": 1}),
        ("all weights", {}),
    ],
)
def test_gradients_are_the_ordinary_ones_across_merges_and_evaluations(jobs, traces, monkeypatch, job, plan):
    monkeypatch.setattr(host_tables, "VALUES_MIN", 0)
    trainers = recording(jobs[job], **plan), jobs[job].trainer("cpu", **plan)
    tolerance, before = 2e-2 if "autocast" in plan else 1e-4, sum(each.replays for each in traces)
    for step in range(6):
        weights = 0.1 * torch.randn(trainers[0].layout.total, generator=torch.Generator().manual_seed(step))
        for trainer in trainers:
            trainer._replayed = lambda step=step: [replayed_row(9 + step % 3, step)]
            trainer.write(weights)
            if step == 3:
                trainer.evaluate(bytes_max=100)
        losses = [each.run_slice(1).loss for each in trainers]
        assert losses[0] == pytest.approx(losses[1], rel=tolerance)
        assert relative_error(*(each._gradient for each in trainers)) < tolerance
    assert trainers[0].graphs.is_on
    assert sum(each.replays for each in traces) - before >= 6


def test_a_pass_needs_neither_the_host_nor_more_than_a_few_shapes(jobs):
    model, shapes = jobs["conversations"].trainer("cpu").task.model, set()
    generator = torch.Generator().manual_seed(0)
    for share in torch.linspace(0, 1, 40):
        tokens = torch.randint(50, (2, 48), generator=generator)
        targets = tokens.masked_fill(torch.rand(2, 48, generator=generator) > share, IGNORE_INDEX)
        positions = torch.arange(48).repeat(2, 1) % int(torch.randint(7, 48, (), generator=generator))
        inputs, chosen = completed((PackedInputs(tokens, positions), targets), model, CPU, context=48)
        assert torch.equal(chosen[chosen != IGNORE_INDEX], targets[targets != IGNORE_INDEX])
        assert inputs.bounds.lengths is None
        shapes.add((inputs.bounds.offsets.shape, chosen.shape))
    assert len(shapes) == 7
    lengths = {completed(replayed_row(n, n), model, CPU, 48)[0].tokens.shape[1] for n in range(5, 49)}
    assert lengths == {12, 24, 36, 48}


@pytest.mark.parametrize("keeps_graphs", [False, True])
def test_an_evaluation_gets_the_memory_unless_the_plan_has_room_and_generation_always(
    jobs, traces, keeps_graphs
):
    trainer = recording(jobs["all weights"], keeps_graphs=keeps_graphs)
    trainer.run_slice(3)
    assert trainer.graphs._replays
    trainer.evaluate(bytes_max=100)
    assert bool(trainer.graphs._replays) == keeps_graphs
    trainer.run_slice(3)
    Decoder(with_weights(trainer.task.model, {})).next_logits(np.array([[5, 6]]))
    assert not trainer.graphs._replays


@pytest.mark.parametrize(
    ("error", "event"),
    [(torch.OutOfMemoryError("out of memory"), "out of memory"), (RuntimeError("invalidated"), "failed")],
)
def test_a_recording_that_fails_later_costs_no_step(jobs, traces, monkeypatch, log_entries, error, event):
    trainer, plain = recording(jobs["documents"]), jobs["documents"].trainer("cpu")
    monkeypatch.setattr(graphs, "recorded", mock.Mock(side_effect=error))
    assert trainer.run_slice(2).loss == pytest.approx(plain.run_slice(2).loss, rel=1e-4)
    assert not trainer.graphs.is_on
    assert [event in each["event"] for each in log_entries if each["log_level"] == "warning"] == [True]


def test_the_first_probe_of_the_head_does_not_count_as_a_use_of_the_host(jobs, traces, monkeypatch):
    monkeypatch.setattr(loss, "SMALL_VOCABULARY_LOGITS", 2048)
    recording(jobs["documents"])


def test_a_model_that_reads_a_value_is_not_recorded(jobs, traces, log_entries):
    trainer = jobs["documents"].trainer("cpu")
    trainer.task.model.model.norm.register_forward_pre_hook(lambda _, args: args[0] * bool(args[0].any()))
    assert "needs the host" in trainer.record(only_if_faster=False)
    assert not traces
    assert not [each for each in log_entries if each["log_level"] == "warning"]


@pytest.mark.parametrize(("recorded_s", "is_kept"), [(0.8, True), (1.0, False)])
def test_a_graph_must_be_faster(jobs, traces, monkeypatch, recorded_s, is_kept):
    trainer = jobs["documents"].trainer("cpu")
    monkeypatch.setattr(
        pass_check.Trial, "_seconds", lambda _trial, _switch, is_on: recorded_s if is_on else 1.0
    )
    assert (trainer.record(only_if_faster=True) is None) == trainer.graphs.is_on == is_kept


def test_layers_with_the_same_inputs_round_them_once(jobs, monkeypatch):
    trainer = jobs["documents"].trainer("cpu", base_dtype="int8")
    kind, roundings = type(trainer.task.model.model.layers[0].mlp.up_proj.base_layer.format), []

    def rounded(own, inputs, original=kind.rounded):
        roundings.append(weakref.ref((result := original(own, inputs))[0]))
        return result

    trainer.run_slice(1)
    monkeypatch.setattr(kind, "rounded", rounded)
    shared = streamed_runs.gradient_of(trainer)[1]
    assert len(roundings) == 2 * 4 * 4, "two passes through four layers, which each have four inputs"
    assert not any(each() is not None for each in roundings)
    alone = jobs["documents"].trainer("cpu", base_dtype="int8")
    for layer in alone.task.model.modules():
        layer.shared = None
    alone.run_slice(1)
    assert torch.equal(shared, streamed_runs.gradient_of(alone)[1])


def test_graphs_get_their_memory_but_never_make_a_model_stream():
    work, plans = TEACHING.job.work, {}
    for mib in (*range(14_400, 15_400, 100), 80_000):
        machine = dataclasses.replace(cards.card(24), memory=mib << 20)
        plans[mib] = plan = plan_memory(machine, work, Preferences(base_precision="8bit", compiles=True))
        if plan.records:
            without = memory_needed(machine, work, dataclasses.replace(plan, records=False))
            assert without < memory_needed(machine, work, plan) <= 0.9 * machine.memory
    forms = [(bool(each.stream_from), each.records, each.keeps_graphs) for each in plans.values()]
    assert list(dict.fromkeys(forms)) == [
        (True, False, False),
        (False, False, False),
        (False, True, False),
        (False, True, True),
    ]
