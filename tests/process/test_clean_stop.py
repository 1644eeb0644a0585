"""After a clean stop, the remaining node keeps merging, and the others resume without losing a step."""

import re

import pytest
import trio

from tests.process.swarm import gossamer, report_same_merge, small_swarm, until


def all_merged(statuses, height):
    return report_same_merge(statuses, height) and len(statuses[0].last_merge.contributors) == len(statuses)


@pytest.mark.system
async def test_third_member_keeps_merging_after_two_stop_at_once(tmp_path):
    """The run waits 15 minutes for a crashed member, far longer than ``until`` does."""
    async with small_swarm(tmp_path, nodes=3, steps=48_000, merges=960) as swarm:
        leavers, stayer = swarm[:2], swarm[2]
        await until(swarm, lambda statuses: all_merged(statuses, 1))

        async def stop(node):
            stopped = await trio.to_thread.run_sync(gossamer, "stop", "--home", node.home.data_folder)
            assert stopped.returncode == 0, stopped.stderr

        async with trio.open_nursery() as nursery:
            for node in leavers:
                nursery.start_soon(stop, node)
        (left,) = await until([stayer], lambda statuses: True)
        (alone,) = await until(
            [stayer], lambda statuses: report_same_merge(statuses, left.last_merge.height + 2)
        )
        assert alone.last_merge.contributors == [alone.peer]

        for node in leavers:
            node.start([stayer.address])
        await until(swarm, lambda statuses: all_merged(statuses, alone.last_merge.height + 1))
        for node in leavers:
            steps = re.findall(r"(node down|resumed) .*step=(\d+)", node.log_file.read_text())
            assert steps == [("node down", steps[0][1]), ("resumed", steps[0][1])]
