"""A pause ends all of the trainer's processes, and a later trainer continues where they stopped."""

import json

import pytest
import trio

from tests.process.observations import is_alive, trainers_of
from tests.process.single_node import SingleNode
from tests.process.swarm import SPEC, WAIT_S_MAX, gossamer, until

pytestmark = pytest.mark.system


async def test_a_node_with_two_ranks_pauses_resumes_and_stops_while_paused(tmp_path):
    node, spec = SingleNode(tmp_path, "node"), tmp_path / "run.toml"
    spec.write_text(SPEC)
    node.home.config_file.write_text("lan = false\nupnp = false\n")

    async def command(*arguments):
        return await trio.to_thread.run_sync(gossamer, *arguments, "--home", node.home.data_folder)

    with node.running("--run", str(spec), "--device", "cpu,cpu", "--listen", "/ip4/127.0.0.1/tcp/0"):
        await until([node], lambda statuses: statuses[0].step > 5)
        leader, follower = trainers_of(node.process.pid)
        answer = json.loads((await command("pause", "--for", "2h", "--json")).stdout)
        assert not is_alive(leader)
        assert 7200 - WAIT_S_MAX < answer["pause"]["resumes_in_s"] <= 7200
        (paused,) = await until([node], lambda statuses: not is_alive(follower))
        assert (paused.phase, paused.problems) == ("paused", [])
        assert paused.step == paused.checkpoint_step == answer["step"]
        refused = await command("eval")
        assert (refused.returncode, "gossamer resume" in refused.stderr) == (1, True)

        assert "resumed" in (await command("resume")).stdout
        assert len(trainers_of(node.process.pid)) == 2
        (resumed,) = await until([node], lambda statuses: statuses[0].step > paused.step)
        assert (resumed.phase, resumed.pause, resumed.problems) == ("training", None, [])

        assert "until you resume" in (await command("pause")).stdout
        (later,) = await until([node], lambda statuses: statuses[0].phase == "paused")
        assert later.reading.epochs / later.step == pytest.approx(paused.reading.epochs / paused.step)
        merge = json.loads((await command("merge", "now", "--json")).stdout)
        await command("stop")
        assert await trio.to_thread.run_sync(node.process.wait, WAIT_S_MAX) == 0
    exported = await command("export", "--out", tmp_path / "model.safetensors", "--json")
    assert json.loads(exported.stdout)["weights_hash"] == merge["weights_hash"]
