"""Volunteers finish a run for strangers without its founder. They join by invite, so nothing is announced."""

import json
from contextlib import ExitStack
from pathlib import Path

import pytest
import trio

from gossamer.cli.testnet.node_process import free_ports
from gossamer.node.weights.volunteering import AWAY_S
from tests.preloaded.shortcuts import shorten
from tests.process.public_run import output_of, write_spec
from tests.process.single_node import SingleNode
from tests.process.swarm import WAIT_S_MAX, merged_together, report_same_merge, until, with_steps

STEPS = 120


def make_stale(node: SingleNode) -> None:
    [file] = node.home.data_folder.rglob("volunteer.json")
    role = json.loads(file.read_text())
    assert not role["is_founder"]
    file.write_text(json.dumps(role | {"current_s": role["current_s"] - 2 * AWAY_S}))


@pytest.mark.system
@pytest.mark.timeout(3 * WAIT_S_MAX)
async def test_two_volunteers_resume_and_finish_after_all_nodes_were_stopped(
    tmp_path: Path, monkeypatch
) -> None:
    shorten(monkeypatch, {"node.weights.volunteering.SEARCH_S_MAX": 5.0})
    monkeypatch.setenv("PACED_STEP_S", "0.2")
    founder, *volunteers = nodes = [SingleNode(tmp_path, name) for name in ("founder", "first", "second")]
    spec, data = tmp_path / "run.toml", tmp_path / "questions.jsonl"
    await write_spec(founder, spec, data)
    spec.write_text(with_steps(STEPS, spec.read_text()).replace("[merge]\n", "[merge]\nperiod_s = 3\n"))
    listen = [("--listen", f"/ip4/127.0.0.1/tcp/{port}") for port in free_ports(3)]
    with ExitStack() as running:
        running.enter_context(
            founder.running("--run", str(spec), "--data", str(data), "--wait-for", "3", *listen[0])
        )
        await until([founder], lambda statuses: True)
        invite = json.loads(await output_of(founder, "invite", "--json"))["invite"]
        for node, address in zip(volunteers, listen[1:], strict=True):
            running.enter_context(node.running(invite, *address, verb="join"))
        await until(nodes, merged_together)
        for node in nodes:
            node.process.terminate()
        for node in nodes:
            assert await trio.to_thread.run_sync(node.process.wait, WAIT_S_MAX) == 0

    monkeypatch.setenv("PACED_STEP_S", "0.05")
    with ExitStack() as running:
        for node in volunteers:
            make_stale(node)
            running.enter_context(node.running())
        waiting = await until(volunteers, lambda seen: all(each.last_merge for each in seen))
        assert all(each.step < STEPS for each in waiting)
        height = max(each.last_merge.height for each in waiting)
        finished = await until(volunteers, lambda seen: all(each.phase == "finished" for each in seen))
    assert report_same_merge(finished, height + 1)
    assert all(after.step > before.step for before, after in zip(waiting, finished, strict=True))
    assert founder.peer not in finished[0].last_merge.contributors
