"""A device that computes wrongly, or misstates its memory, is noticed before its work is merged."""

import json
import math

import pytest
import torch
import trio
from msgspec.structs import replace

from gossamer.cli.views.status import status_text
from gossamer.common.errors import GossamerError, leaves
from gossamer.node.base.execution_plan import plan_execution
from gossamer.node.home.config import NodeConfig
from gossamer.node.trainer.card_faults import card_faults
from gossamer.training.devices import allocator
from gossamer.training.devices.agreement import sample
from gossamer.training.devices.selection import DeviceError
from gossamer.training.inner import loss, whitening
from gossamer.training.inner.checks.device_check import check_optimizer
from gossamer.training.inner.checks.self_test import self_test
from gossamer.training.inner.memory.memory_plan import FitError
from gossamer.training.models.forward import grouped_attention, head_product
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.sections import AdamWSpec, MuonSpec, SgdSpec, WhitenedSpec
from tests.devices.daemons import Daemon
from tests.devices.runs import LORA, Run, make_run, relative_error, whitened
from tests.devices.stand_in import NAME, UUID, Faults
from tests.training.devices.gpus import fake_machine
from tests.training.tiny_models import VOCABULARY


@pytest.fixture
def faults(stand_in, monkeypatch):
    monkeypatch.setattr(stand_in, "faults", Faults())
    return stand_in.faults


@pytest.fixture
def token_run(tmp_path):
    return make_run(tmp_path, LORA + '\ntrain_tokens = ["a"]')


@pytest.mark.parametrize("autocast", [None, "bf16", "fp16"])
@pytest.mark.parametrize(("length", "wrong"), [(1, "logits"), (VOCABULARY, "gradients")])
def test_wrong_products_are_refused_before_the_first_step(faults, lora_run, autocast, length, wrong):
    faults.wrong_sums_from = length
    with pytest.raises(DeviceError, match=f"computes wrong {wrong}"):
        lora_run.trainer(NAME, autocast=autocast)


def test_the_doctor_finds_a_fault_in_long_sums_unless_they_are_split(faults, monkeypatch):
    faults.wrong_sums_from = 32_767
    with pytest.raises(DeviceError, match="wrong gradients"):
        self_test(torch.device(NAME))
    monkeypatch.setattr(head_product, "AFFECTED_DEVICES", (NAME,))
    assert self_test(torch.device(NAME)).error < 1e-3


@pytest.mark.parametrize("is_chunked", [False, True])
@pytest.mark.parametrize(
    ("run_name", "autocast"), [("lora_run", None), ("token_run", None), ("full_run", "bf16")]
)
def test_a_mac_avoids_its_faulty_product(faults, request, monkeypatch, run_name, autocast, is_chunked):
    run = request.getfixturevalue(run_name)
    (expected := run.trainer("cpu")).run_slice(1)
    faults.wrong_sums_from = VOCABULARY
    monkeypatch.setattr(head_product, "AFFECTED_DEVICES", (NAME,))
    monkeypatch.setattr(head_product, "PART_WORDS", 100)
    if is_chunked:
        monkeypatch.setattr(loss, "SMALL_VOCABULARY_LOGITS", 4 * VOCABULARY)
    (mac := run.trainer(NAME, autocast=autocast)).run_slice(1)
    assert relative_error(mac._gradient.cpu(), expected._gradient) < (0.05 if autocast else 1e-3)


def test_missing_embedding_rows_are_refused_before_the_first_step(faults, lora_run):
    faults.zero_rows_from = lora_run.trainer("cpu").task.model.get_input_embeddings().weight.numel() * 9 // 10
    with pytest.raises(DeviceError, match="wrong embeddings"):
        lora_run.trainer(NAME)


@pytest.mark.parametrize("spec", [AdamWSpec(), MuonSpec(), SgdSpec(), WhitenedSpec()])
def test_a_sound_device_passes_the_check_of_the_optimizer(accelerator, spec, monkeypatch):
    monkeypatch.setattr(
        "gossamer.training.inner.muon.gpu_multiplies_bf16", lambda device: device.type != "cpu"
    )
    check_optimizer(spec, torch.device(accelerator))


def test_lost_writes_are_avoided_and_would_be_refused(faults, lora_run, monkeypatch):
    faults.lost_writes, rotate = "bmm", whitening._Stack.rotate_basis
    assert relative_error(whitened_update(NAME), whitened_update("cpu")) < 0.01

    def rotate_into_a_slice(stack, squares, vectors):
        before = stack.basis.clone()
        rotate(stack, squares, vectors)
        identity = torch.eye(before.shape[1]).to(before.device)[None]
        torch.bmm(identity, stack.basis.clone(), out=stack.basis.copy_(before))

    monkeypatch.setattr(whitening._Stack, "rotate_basis", rotate_into_a_slice)
    with pytest.raises(DeviceError, match="wrong optimizer steps"):
        whitened(lora_run).trainer(NAME)


@pytest.mark.parametrize("fault", ["", "nan", "skewed", "swapped", "error"])
def test_the_cpu_replaces_a_faulty_eigensolver(faults, monkeypatch, log_entries, fault):
    monkeypatch.setitem(whitening.SOLVER_DTYPES, NAME, torch.float32)
    monkeypatch.setattr(whitening, "_faulty_solvers", set())
    faults.eigenvectors = fault
    assert relative_error(whitened_update(NAME), whitened_update("cpu")) < 0.01
    assert sum("eigendecomposition failed" in entry["event"] for entry in log_entries) == bool(fault)


def whitened_update(device):
    matrices = [whitening.AdapterMatrix("A", (8, 32)), whitening.AdapterMatrix("B", (32, 8))]
    whitener = whitening.Whitener(matrices, torch.device(device))
    for step in range(3):
        whitener.updates([sample(*each.shape, seed=step).to(device) for each in matrices], 0.9)
    return whitener.state["momentum"].cpu()


def test_steps_with_non_finite_gradients_have_no_weight_and_are_reported(faults, lora_run, log_entries):
    expected, trainer = lora_run.trainer(NAME).run_slice(1), lora_run.trainer(NAME)
    faults.finite_passes = 1
    report = trainer.run_slice(3)
    assert (report.steps, report.tokens, report.loss) == (3, expected.tokens, expected.loss)
    assert math.isnan(trainer.run_slice(1).loss)
    assert (trainer.dropped.count, trainer.tokens) == (3, expected.tokens)
    assert trainer.read().isfinite().all()
    (warning,) = [entry for entry in log_entries if "not finite" in entry["event"]]
    assert f"faulty kernel on {NAME}" in warning["why"]


@pytest.mark.usefixtures("preloaded")
async def test_a_node_stops_if_its_gradients_stay_non_finite(
    stand_in, lora_run, tmp_path, monkeypatch, log_entries
):
    monkeypatch.setattr("gossamer.node.daemon.trainer_process.MODULE", "tests.devices.stand_in_trainer")
    monkeypatch.setenv("FAULTS", json.dumps({"finite_passes": 2}))
    spec = replace(lora_run.spec, train=replace(lora_run.spec.train, steps=1000))
    with pytest.raises((GossamerError, ExceptionGroup)) as caught:
        await Daemon(tmp_path, Run(spec, lora_run.base, lora_run.data), NAME, measure=(), lan=False).run()
    error = caught.value
    while isinstance(error, ExceptionGroup):
        (error,) = error.exceptions
    assert "gradients were not finite" in error.what
    assert not any("restarted" in entry["event"] for entry in log_entries)
    assert not [*tmp_path.glob("runs/*/merges/records/*")]


@pytest.mark.usefixtures("preloaded")
@pytest.mark.timeout(3600)
@pytest.mark.parametrize(("share", "sound"), [(0.5, 60), pytest.param(0.01, 400, marks=pytest.mark.slow)])
async def test_a_card_that_begins_to_fail_takes_slower_paths_and_then_stops(
    stand_in, lora_run, tmp_path, monkeypatch, log_entries, share, sound
):
    monkeypatch.setattr("gossamer.node.daemon.trainer_process.MODULE", "tests.devices.stand_in_trainer")
    monkeypatch.setattr("gossamer.node.weights.checkpointer.CHECKPOINT_S_MIN", 0.5)
    monkeypatch.setattr("tests.devices.daemons.WAIT_S_MAX", 3600)
    monkeypatch.setenv("FAULTS", json.dumps({"spoiled_from": sound}))
    monkeypatch.setenv("CHECKED_SHARE", str(share))
    spec = replace(lora_run.spec, train=replace(lora_run.spec.train, steps=100_000))
    (phase,), merges = spec.schedule.phases, 4 if sound < 100 else 500
    spec = replace(spec, schedule=replace(spec.schedule, phases=(replace(phase, merges=merges),)))
    node = Daemon(tmp_path, Run(spec, lora_run.base, lora_run.data), NAME, measure=(), lan=False)
    seen, checkpoints = {}, set()

    def note(status):
        if status.card:
            seen[status.card.paths[0]] = status
        checkpoints.update(tmp_path.glob("runs/*/checkpoints/*.safetensors"))

    with pytest.raises(ExceptionGroup) as caught:  # noqa: PT012
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.until, note)
            await node.run()
    (error,) = leaves(caught.value)
    print(
        *((each.step, each.merges, each.card, each.discarded) for each in seen.values()), error.why, sep="\n"
    )
    assert error.what.startswith(f"training has stopped: {NAME}")
    assert "overclocking" in error.fix
    assert [each.card.given_up for each in seen.values()] == [[], ["graphs"], ["graphs", "fused"]]
    assert [each.path for each in card_faults(node.home)] == list(seen) == ["graphs", "fused", "plain"]
    assert all(each.report.checks for each in card_faults(node.home))
    assert "wrong gradients with CUDA graphs" in status_text(seen["plain"])
    assert checkpoints
    assert not any(tmp_path.glob("runs/*/checkpoints/*.safetensors"))
    assert seen["plain"].discarded
    assert any(tmp_path.glob("runs/*/merges/records/*")) == (merges > 4)


def test_memory_that_a_game_uses_is_not_planned_with(faults, lora_run, tmp_path, monkeypatch, log_entries):
    def plan(rows):
        fake_machine(tmp_path, monkeypatch, nvidia_smi=rows)
        return plan_execution(NodeConfig(device=NAME), lora_run.spec, Pretrained.read(lora_run.base).config)

    faults.claimed_free = 12 << 30
    monkeypatch.setattr(allocator, "has_windows_driver", lambda: True)
    with pytest.raises(FitError):
        plan(f"GPU-other, 12000 MiB\nGPU-{UUID}, 0 MiB")
    assert plan(f"GPU-other, 0 MiB\nGPU-{UUID}, 12000 MiB")
    assert not log_entries
    assert plan(f"GPU-{UUID}, [N/A]")
    assert "cannot tell" in log_entries[0]["event"]


def test_attention_without_a_mask_gets_as_many_keys_as_queries(lora_run, monkeypatch):
    attend, groups = torch.nn.functional.scaled_dot_product_attention, []

    def recorded(query, key, *args, **options):
        groups.append(query.shape[1] // key.shape[1])
        return attend(query, key, *args, **options)

    @torch.no_grad()
    def evaluate():
        return lora_run.trainer("cpu").task.model(torch.arange(32)[None]), groups[-1]

    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", recorded)
    expected, grouped = evaluate()
    monkeypatch.setattr(grouped_attention, "AFFECTED_DEVICES", ("cpu",))
    logits, repeated = evaluate()
    assert repeated == 1 < grouped
    assert relative_error(logits, expected) < 1e-5


@pytest.mark.parametrize("fast_paths", [False, True])
def test_a_gpu_that_emulates_bf16_attends_in_fp32(lora_run, monkeypatch, fast_paths):
    attend, dtypes = torch.nn.functional.scaled_dot_product_attention, set()

    def recorded(query, *args, **options):
        dtypes.add(query.dtype)
        return attend(query, *args, **options)

    expected = lora_run.trainer("cpu").run_slice(1).loss
    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", recorded)
    monkeypatch.setattr(grouped_attention, "AFFECTED_DEVICES", ("cpu",))
    loss = lora_run.trainer("cpu", base_dtype="bf16", fast_paths=fast_paths).run_slice(1).loss
    assert (loss, dtypes) == (pytest.approx(expected, rel=0.02), {torch.float32})
