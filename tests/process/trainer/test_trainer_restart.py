"""A node outlives its trainer's process, and a trainer never outlives its node."""

import psutil
import pytest
import trio

from tests.process.observations import trainers_of
from tests.process.swarm import small_swarm, until

pytestmark = pytest.mark.system


def trainer_of(status):
    (trainer,) = trainers_of(status.pid)
    return trainer


async def test_a_killed_trainer_is_restarted_and_ends_with_its_node(tmp_path):
    async with small_swarm(tmp_path, nodes=1) as (node,):
        (before,) = await until([node], lambda s: s[0].checkpoint_step and s[0].last_merge)
        trainer_of(before).kill()
        (during,) = await until([node], lambda s: "restarting the trainer" in s[0].problem)
        assert during.problem.startswith("the trainer was killed")
        height = during.last_merge.height + 2
        (after,) = await until([node], lambda s: not s[0].problem and s[0].last_merge.height >= height)
        assert after.pid == before.pid
        assert after.step > during.step >= before.step
        loss = (await node.ask("evaluate", {"which": "live", "bytes_max": 4096}))["loss"]
        assert loss < 5.0, "an untrained model has a loss of 5.5"

        trainer = trainer_of(after)
        node.kill()
        with trio.fail_after(60):
            while trainer.is_running() and trainer.status() != psutil.STATUS_ZOMBIE:
                await trio.sleep(0.1)
