"""A run that overfits: commands use the better merge and say so, and ``--which merged`` selects the last."""

import json
import math
import random
from functools import partial

import pytest
import torch
import trio
from msgspec.structs import replace

from gossamer.node.curve.measuring import TimeBudget
from gossamer.node.daemon.control.socket import ask
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.creation import prepare_home
from gossamer.node.weights import drivers
from gossamer.training.outer.averaging import weights_hash
from gossamer.training.spec.run_spec import load_run_spec
from tests.cli.commands.model.waiting import wait_finished
from tests.netsim.plain_specs import plain_spec
from tests.node.daemon.in_process import daemon_main

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("preloaded")]

SPEC = plain_spec("""
name = "overfits"
model = { layers = 1, width = 32, heads = 1, context = 32 }
data = { source = "text", held_out_bytes = 4096 }
train = { steps = 480, batch = 2 }
optimizer = { kind = "adamw", learning_rate = 0.02, warmup_steps = 5, weight_decay = 0.0 }
exchange.every_steps = 48
schedule.preset = "every"
""")


def wait_for_an_early_merge(monkeypatch):
    """Pause training until a merge has been measured. A fast machine could otherwise overfit before the first."""
    train_slice = drivers.train_slice

    async def waiting(mode, steps, steps_max):
        while mode.trainer.step >= SPEC.exchange.every_steps and mode.recorder.curve.best is None:
            await trio.sleep(0.05)
        return await train_slice(mode, steps, steps_max)

    monkeypatch.setattr(drivers, "train_slice", waiting)


async def test_best_merge_is_offered_and_used(gossamer, home, tmp_path, monkeypatch):
    def run(*arguments):
        return trio.to_thread.run_sync(partial(gossamer, *arguments))

    async def answer(*arguments):
        return json.loads((await run(*arguments, "--json")).out.splitlines()[-1])

    async def check_exports():
        assert (
            f"using merge {status.curve.best.height}," in (await run("export", "--out", "m.safetensors")).out
        )
        chosen = await answer("export", "--out", "m.safetensors")
        last = await run("export", "--which", "merged", "--out", "m.safetensors")
        assert status.last_merge.weights_hash in last.out
        assert f"gossamer export --which best --out {tmp_path / 'm.safetensors'}" in last.err
        best = await answer("export", "--which", "best", "--out", "m.safetensors")
        assert (best["merge"], best["better"]) == (status.curve.best.height, None)
        assert (chosen["which"], chosen["weights_hash"]) == ("best", best["weights_hash"])
        assert best["weights_hash"] != status.last_merge.weights_hash
        return best["weights_hash"]

    async def check_defaults(best_loss):
        measured, sampled = await answer("eval"), await answer("sample", "--count", "8")
        assert (measured["which"], sampled["which"]) == ("best", "best")
        assert measured["loss"] == pytest.approx(best_loss, abs=1e-4)

    monkeypatch.setattr(
        "gossamer.node.daemon.trainer_process.MODULE", "tests.cli.commands.model.memorizing_trainer"
    )
    monkeypatch.setattr(TimeBudget, "wait_s", 0.0)
    wait_for_an_early_merge(monkeypatch)
    prepare_home(home)
    text = tmp_path / "text.txt"
    text.write_text("".join(random.Random(0).choices("abcdefgh \n", k=100_000)))
    config = NodeConfig(listen=("/ip4/127.0.0.1/tcp/0",), threads=1, data_path=text, dashboard_port=0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(daemon_main(home, config, SPEC))
        status = await wait_finished(home)
        shown = (await run("status")).out
        assert "the held-out loss has risen" in " ".join(shown.split())
        best_loss = (await answer("eval", "--which", "best"))["loss"]
        assert status.result.loss_after == best_loss < status.last_merge.loss_merged
        assert f"using merge {status.curve.best.height}," in status.result.choice_text
        assert (await answer("sample", "--which", "best", "--count", "8"))["text"]
        await check_defaults(best_loss)
        base = await answer("eval", "--which", "base")
        assert base["loss"] == status.result.loss_before
        running = await check_exports()
        await ask(home.control_socket, "stop")
    assert await check_exports() == running
    stopped = (await run("status")).err
    assert (status.result.loss_text in stopped, status.result.choice_text in stopped) == (True, True)
    monkeypatch.setenv("GOSSAMER_DATA_PATH", str(text))
    for which, loss in {
        "base": base["loss"],
        "best": best_loss,
        "merged": status.last_merge.loss_merged,
    }.items():
        figures = {
            "loss": pytest.approx(loss, abs=1e-4),
            "bits_per_byte": pytest.approx(loss / math.log(2), abs=2e-4),
        }
        assert await answer("eval", "--which", which) == base | figures | {
            "which": which.replace("merged", "anchor")
        }
    await check_defaults(best_loss)
    start = (await answer("train", "continue", "more.toml", "--remaining"))["start"]
    assert status.result.choice_text in (await run("train", "continue", "again.toml")).out
    assert (await answer("train", "continue", "last.toml", "--which", "merged"))["start"] != start
    assert load_run_spec(tmp_path / "more.toml").train.steps == SPEC.train.steps - status.curve.best.step
    (blob,) = home.runs_folder.glob(f"*/continued/shards/{start}-*")
    assert weights_hash(torch.frombuffer(bytearray(blob.read_bytes()), dtype=torch.float32)).hex() == running
    next(home.runs_folder.glob("*/best/*")).write_bytes(b"damaged")
    fallback = await run("export", "--out", "m.safetensors")
    assert (status.last_merge.weights_hash in fallback.out, "cannot read the best" in fallback.err) == (
        True,
        True,
    )


async def test_run_without_held_out_data_finishes_and_exports(gossamer, home, tmp_path):
    def run(*arguments):
        return trio.to_thread.run_sync(partial(gossamer, *arguments))

    spec = replace(
        SPEC, data=replace(SPEC.data, held_out_share=0.0), train=replace(SPEC.train, steps=96, patience=5)
    )
    prepare_home(home)
    text = tmp_path / "text.txt"
    text.write_text("".join(f"line {n}\n" for n in range(500)))
    config = NodeConfig(listen=("/ip4/127.0.0.1/tcp/0",), threads=1, data_path=text, dashboard_port=0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(daemon_main(home, config, spec))
        status = await wait_finished(home)
        assert (status.held_out_bytes, status.curve, status.last_merge.loss_merged) == (0, None, None)
        assert "no held-out loss" in (await run("eval")).err
        await run("export", "--out", "m.safetensors")
        assert (tmp_path / "m.safetensors").exists()
        await ask(home.control_socket, "stop")
