"""A two-node swarm trains, merges, restarts and exports on a GPU, with the CPU's results."""

import random

import pytest
import torch
import transformers
import trio
from msgspec.structs import replace
from safetensors.torch import load_file

from gossamer.common.out_of_memory import OutOfMemory
from gossamer.gossip.merge.rules import record
from gossamer.netsim.world.determinism import SimClock, deterministic_scheduling
from gossamer.netsim.world.network import LinkModel, open_sim_network
from gossamer.netsim.world.queries import last_merge_of, merge_count_of
from gossamer.netsim.world.world import World
from gossamer.node.base.base import spec_based_on
from gossamer.node.costs import Costs
from gossamer.node.daemon.control.socket import Evaluate, Stop
from gossamer.node.model.chat_request import Sample
from gossamer.training.publish.model_card import ModelCard
from gossamer.training.publish.model_folder import write_model
from tests.devices.daemons import Daemon
from tests.devices.runs import Run, relative_error
from tests.devices.stand_in import NAME
from tests.training.tiny_models import spec_of

CARD = ModelCard(run="devices", run_id="0" * 64, data="", tokens=1, loss_before=None, loss_after=None)


def logits_of(folder):
    with torch.no_grad():
        return transformers.AutoModelForCausalLM.from_pretrained(folder)(torch.arange(32)[None]).logits


# --- in virtual time, where every step and merge happens at the same moment on every device ---------------------------


async def simulate(run, device, out):
    """Train two nodes, of which one crashes and resumes. Export to ``out``, and return what happened."""
    async with (
        open_sim_network(random.Random(0), link=LinkModel(latency_s=0.01)) as network,
        trio.open_nursery() as nursery,
    ):
        world = World(
            network,
            nursery,
            spec=run.spec,
            seed=0,
            learners=lambda machine: run.trainer(device, machine.peer),
        )
        world.measures = ["merged"]
        for _ in range(2):
            world.add_machine(costs=Costs(step_s=20.0))
        first, second = await world.start_all()
        with trio.fail_after(3600):
            while not second.checkpoints.step or not merge_count_of(second):
                await trio.sleep(1)
            world.kill(1)
            await world.machines[1].ended.wait()
            second = await world.start(1)
            for node in (first, second):
                await node.mode.wait_finished()
        weights, others = [await node.mode.weights("anchor") for node in (first, second)]
        assert weights.hash == others.hash
        write_model(out, second.mode.trainer.learner.task, weights.tensors, merged=True, card=CARD)
        last = last_merge_of(first)
        nursery.cancel_scope.cancel()
    assert second.mode.trainer.learner.device.type == device
    events = (
        last.height,
        len(last.contributors),
        second.mode.checkpointer.resumed.step,
        first.step,
        second.step,
    )
    return events, last.loss_merged


def test_a_swarm_with_a_crash_exports_the_cpus_model(accelerator, lora_run, tmp_path, monkeypatch):
    # Rounding changes the records' hashes. These choose proposers and owners, and so which step a merge includes.
    owners = record.owners
    monkeypatch.setattr(record, "owners", lambda _, *rest: owners(b"", *rest))
    monkeypatch.setattr(
        "gossamer.gossip.merge.paxos.proposer_rotation.ranking", lambda _, members: sorted(members)
    )
    results = []
    for device in (accelerator, "cpu"):
        with deterministic_scheduling(0):
            results.append(trio.run(simulate, lora_run, device, tmp_path / device, clock=SimClock()))
    (events, loss), (cpu_events, cpu_loss) = results
    merges, contributors, resumed_step, *_ = events
    base = logits_of(lora_run.base)
    error = relative_error(logits_of(tmp_path / accelerator) - base, logits_of(tmp_path / "cpu") - base)
    print(f"{merges} merges, resumed at step {resumed_step}, loss {loss} (CPU {cpu_loss}), error {error:.1e}")
    assert events == cpu_events
    assert (merges, contributors) == (4, 2)
    assert 0 < resumed_step < lora_run.spec.train.steps
    assert loss == pytest.approx(cpu_loss, rel=1e-4)
    assert loss < lora_run.trainer("cpu").evaluate() - 0.01
    assert error < (1e-4 if accelerator == NAME else 1e-2)


# --- real daemons, with their threads and sockets ---------------------------------------------------------------------


@pytest.fixture(autouse=True)
def _stand_in_trainer(monkeypatch, request):
    if request.config.getoption("--stand-in"):
        request.getfixturevalue("preloaded")
        monkeypatch.setattr("gossamer.node.daemon.trainer_process.MODULE", "tests.devices.stand_in_trainer")


@pytest.mark.system
async def test_daemons_merge_restart_and_export_from_their_training_threads(
    accelerator, frozen_a_run, tmp_path
):
    spec = frozen_a_run.spec
    run = Run(
        replace(spec, train=replace(spec.train, precision="fp32")), frozen_a_run.base, frozen_a_run.data
    )
    on_gpu = Daemon(tmp_path / "gpu", run, accelerator, wait_for=2)
    on_cpu = Daemon(tmp_path / "cpu", run, "cpu", wait_for=2)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(on_cpu.run)
        await on_cpu.until(lambda status: status.device)
        async with trio.open_nursery() as until_stopped:
            until_stopped.start_soon(on_gpu.run, on_cpu.address)
            before, other = await on_gpu.finished(), await on_cpu.finished()
            await on_gpu.ask("stop", Stop())
        assert before.device.startswith(accelerator)
        assert len(before.last_merge.contributors) == 2
        assert before.last_merge.weights_hash == other.last_merge.weights_hash

        nursery.start_soon(on_gpu.run, on_cpu.address)
        assert (await on_gpu.finished()).step == before.step
        loss, cpu_loss = [
            (await node.ask("evaluate", Evaluate(which="anchor")))["loss"] for node in (on_gpu, on_cpu)
        ]
        assert loss == pytest.approx(cpu_loss, rel=1e-4)
        # The weights depend on when the merges happened, and this tiny model's answer may be empty.
        sample = Sample(prompt="file", count=6, temperature=0.0, which="anchor")
        text, cpu_text = [(await node.ask("sample", sample))["text"] for node in (on_gpu, on_cpu)]
        assert text == cpu_text
        for merged in (False, True):
            exported = await on_gpu.export(tmp_path / "from-gpu", merged=merged)
            expected = await on_cpu.export(tmp_path / "from-cpu", merged=merged)
            assert expected
            torch.testing.assert_close(exported, expected, rtol=0, atol=0)
        nursery.cancel_scope.cancel()


async def test_a_daemon_in_one_byte_mode_exports_from_its_training_thread(accelerator, full_run, tmp_path):
    text = tmp_path / "text.txt"
    text.write_text("".join(f"file {number} line {number}\n" for number in range(3000)))
    spec = await spec_based_on(spec_of(), full_run.base)
    spec = replace(spec, train=replace(spec.train, steps=1), one_byte=replace(spec.one_byte, probes=1))
    node = Daemon(tmp_path / "home", Run(spec, full_run.base, text), accelerator, measure=())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.run)
        await node.finished()
        exported = await node.export(tmp_path / "out")
        nursery.cancel_scope.cancel()
    base = load_file(full_run.base / "model.safetensors")
    assert exported.keys() == base.keys()
    assert 0 < relative_error(exported["lm_head.weight"], base["lm_head.weight"]) < 0.1


async def test_a_daemon_that_runs_out_of_memory_while_loading_gives_advice(
    stand_in, lora_run, tmp_path, monkeypatch
):
    """Another program takes the memory after the plan was made."""
    monkeypatch.setenv("FREE_BYTES", "10000")
    with pytest.raises((OutOfMemory, ExceptionGroup)) as caught:
        await Daemon(tmp_path, lora_run, NAME).run()
    error = caught.value
    while isinstance(error, ExceptionGroup):
        (error,) = error.exceptions
    assert error.what == "out of memory while loading the model"
    assert "base_precision = bf16" in error.fix
