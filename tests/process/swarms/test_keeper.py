"""Two members that never meet fine-tune one model through a keeper, as real processes."""

import json
import time

import pytest
import trio

from gossamer.cli.testnet.node_process import free_ports
from gossamer.training.spec.run_spec import RECIPE
from tests.process.observations import trainers_of
from tests.process.single_node import SingleNode
from tests.process.swarm import ENDLESS, WAIT_S_MAX, gossamer, until
from tests.training.tiny_models import save_model

pytestmark = pytest.mark.system

SPEC = f"""
name = "shifts"
recipe = {RECIPE}
model = {{ kind = "huggingface", context = 16, lora = {{ rank = 2 }} }}
data = {{ source = "text", held_out_bytes = 4096 }}
train = {{ steps = {ENDLESS}, batch = 2 }}
exchange.every_steps = 10
merge.period_s = 3
"""


async def command(node, *arguments):
    done = await trio.to_thread.run_sync(gossamer, *arguments, "--json", "--home", node.home.data_folder)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


async def stop(node):
    node.process.terminate()
    assert await trio.to_thread.run_sync(node.process.wait, WAIT_S_MAX) == 0, node.log_tail()
    node.status = None


async def status_when(node, condition):
    return (await until([node], lambda statuses: condition(statuses[0])))[0]


def has_trainer(node):
    return bool(trainers_of(node.process.pid))


@pytest.mark.timeout(900)
async def test_a_keeper_carries_the_model_from_one_shift_to_the_next(tmp_path, monkeypatch):
    ann, bob, keeper = nodes = [SingleNode(tmp_path, name) for name in ("ann", "bob", "keeper")]
    for node, port in zip(nodes, free_ports(3), strict=True):
        node.home.config_file.write_text(
            f'upnp = false\ndevice = "cpu"\nlisten = ["/ip4/127.0.0.1/tcp/{port}"]'
        )
    save_model(tmp_path / "model", "llama")
    (tmp_path / "run.toml").write_text(SPEC)
    (tmp_path / "data").mkdir()
    for number in range(20):
        (tmp_path / "data" / f"{number}.txt").write_text(
            "\n".join(f"file {number} has line {n}" for n in range(80))
        )
    files = "--base", str(tmp_path / "model"), "--data", str(tmp_path / "data")
    hour = time.localtime().tm_hour
    later = f"{(hour + 6) % 24:02}:00-{(hour + 7) % 24:02}:00"

    with ann.running("--run", str(tmp_path / "run.toml"), "--hours", later, *files):
        status = await status_when(ann, lambda status: status.phase == "paused")
        assert (status.hours, status.pause.cause, has_trainer(ann)) == (later, "hours", False)
        invite = (await command(ann, "invite"))["invite"]
        monkeypatch.setenv("PYTHONPROFILEIMPORTTIME", "1")
        with keeper.running(invite, "--no-train", verb="join"):
            monkeypatch.delenv("PYTHONPROFILEIMPORTTIME")
            await status_when(keeper, lambda status: status.is_keeper)
            await command(ann, "resume")
            await status_when(keeper, lambda status: status.last_merge and status.last_merge.height > 1)
            step = (await command(ann, "pause"))["step"]
            await stop(ann)
            assert not has_trainer(keeper)
    imports = (keeper.home.logs_folder / "node.log").read_text()
    assert (" torch.nn" in imports, " transformers" in imports) == (True, False)
    assert not list(keeper.home.data_folder.rglob("*.safetensors"))

    with keeper.running():
        kept = (await status_when(keeper, lambda status: status.last_merge)).last_merge
        with bob.running((await command(keeper, "invite"))["invite"], *files, verb="join"):
            await status_when(keeper, lambda status: status.last_merge.contributors == [bob.peer])
            await stop(bob)
        last = (await status_when(keeper, lambda status: True)).last_merge
        assert last.height > kept.height
        with pytest.raises(AssertionError, match="lacks the base model"):
            await command(keeper, "export", "--out", tmp_path / "k")
        with ann.running():
            status = await status_when(
                ann, lambda status: status.last_merge and status.last_merge.record == last.record
            )
            assert (status.step, status.hours, status.pause.cause) == (step, later, "request")
            assert (status.discarded, has_trainer(ann)) == ({}, False)
            assert (await command(ann, "export", "--merged", "--out", tmp_path / "a"))[
                "weights_hash"
            ] == last.weights_hash
            await stop(keeper)
            await command(ann, "resume")
            await status_when(ann, lambda status: status.step > step and status.reading.epochs > 0)
