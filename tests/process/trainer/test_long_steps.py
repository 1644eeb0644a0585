"""A step that takes minutes holds up no merge, pause or stop."""

import json

import pytest
import trio

from tests.process.swarm import SPEC, gossamer, node_processes, until

pytestmark = pytest.mark.system

ACCUMULATED = SPEC.replace("every_steps = 10", "every_steps = 2") + "train.accumulate = 200\n"


async def test_members_merge_pause_and_stop_within_a_step(tmp_path, monkeypatch):
    async def command(node, *arguments):
        done = await trio.to_thread.run_sync(gossamer, *arguments, "--json", "--home", node.home.data_folder)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    async def slow_down(node):
        """Return the number of steps before the long one."""
        file = trio.Path(tmp_path / f"{node.name}.slow")
        await file.touch()
        await until([node], lambda _: (tmp_path / file.name).read_text().endswith("\n"))
        return int(await file.read_text())

    with node_processes(tmp_path, nodes=2, spec=ACCUMULATED) as (first, second):
        for node, bootstrap in ((first, []), (second, [first.address])):
            monkeypatch.setenv("PACED_SLOW_FILE", str(tmp_path / f"{node.name}.slow"))
            node.measure = ()
            node.start(bootstrap)
        await until([first], lambda now: now[0].last_merge and len(now[0].last_merge.contributors) == 2)

        step = await slow_down(second)
        height = (await command(first, "merge", "now"))["height"]
        _, status = await until([first, second], lambda now: now[1].last_merge.height >= height + 3)
        assert (status.step, status.problems) == (step, [])

        last_step = await slow_down(first)
        assert len((await command(first, "merge", "now"))["contributors"]) == 2
        assert (await command(second, "pause"))["step"] == step
        (status,) = await until([second], lambda now: now[0].phase == "paused")
        assert status.checkpoint_step == step

        await command(first, "stop")
        await until([], lambda _: not first.up)
        first.start([second.address])
        (status,) = await until([first], lambda now: now[0].phase == "training")
        assert status.step == status.checkpoint_step == last_step
