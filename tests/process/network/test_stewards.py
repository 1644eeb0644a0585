"""A founder governs a public run whose volunteers only ever type ``join``. The DHT runs in this process on loopback."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
import trio

from gossamer.cli.testnet.node_process import free_ports
from gossamer.gossip.discovery.public.runs import PUBLIC_RUNS
from tests.p2p.libp2p.kad_nodes import open_nodes
from tests.preloaded.shortcuts import shorten
from tests.process.public_run import NAME, attempt, output_of, write_spec
from tests.process.single_node import SingleNode
from tests.process.swarm import WAIT_S_MAX, until

DEADLINE_S = 20
LATE_S_MAX = 30
"""Far less than the rest of the run, and more than a final merge takes on a busy machine."""


def is_merged(node: SingleNode, status: Any) -> bool:
    return status.last_merge is not None and node.peer in status.last_merge.contributors


@pytest.mark.system
@pytest.mark.timeout(3 * WAIT_S_MAX)
async def test_founder_blocks_rolls_back_sets_a_deadline_and_goes_offline(
    tmp_path: Path, monkeypatch
) -> None:
    shorten(
        monkeypatch, {"node.weights.volunteering.ALONE_S": DEADLINE_S / 2}
    )  # The volunteer ends up waiting.
    founder, stays, blocked = nodes = [SingleNode(tmp_path, name) for name in ("founder", "stays", "blocked")]
    spec, data = tmp_path / "run.toml", tmp_path / "questions.jsonl"
    await write_spec(founder, spec, data)
    listen = [("--listen", f"/ip4/127.0.0.1/tcp/{port}") for port in free_ports(3)]
    async with open_nodes(4) as table:
        public = ("--public", "--bootstrap", table[0].address)
        with founder.running(
            "--run", str(spec), "--data", str(data), *listen[0], *public, "--display-name", "Ada"
        ):
            await until([founder], lambda statuses: statuses[0].last_merge is not None)
            with trio.fail_after(WAIT_S_MAX):
                while not all(node.held[PUBLIC_RUNS] for node in table):
                    await trio.sleep(0.2)
            with (
                stays.running(NAME, *listen[1], *public, verb="join"),
                blocked.running(NAME, *listen[2], *public, verb="join"),
            ):
                await until(nodes, lambda seen: is_merged(stays, seen[0]) and is_merged(blocked, seen[0]))
                assert founder.peer in (stays.home.logs_folder / "node.log").read_text()
                invited = json.loads(await output_of(stays, "invite", "--json"))
                assert invited["join_options"].split() == list(public)
                preview = await output_of(stays, "swarms", "show", invited["invite"])
                assert f"Ada ({founder.peer[-8:]}) can change the plan, end the run" in preview
                await check_that_only_the_founder_decides(founder, stays)

                assert "is blocked from the run" in await output_of(founder, "peers", "block", blocked.peer)
                await until(nodes, lambda seen: "a steward has blocked this node" in seen[2].problem)
                await until(
                    [stays], lambda seen: is_merged(stays, seen[0]) and not is_merged(blocked, seen[0])
                )

                kept = json.loads(await output_of(founder, "merge", "rollback", "--json"))["merges"]
                await output_of(founder, "merge", "rollback", str(kept[-1]["height"]))
                await until(
                    [stays], lambda seen: seen[0].rollback.last_height > kept[-1]["height"], seconds=60
                )

                await output_of(founder, "finish", "--in", f"{DEADLINE_S}s")
                [status] = await until([stays], lambda seen: bool(seen[0].stewards.ends_in_s))
                ends_s = trio.current_time() + status.stewards.ends_in_s
                shown = await output_of(stays, "status")
                assert re.search(rf"decided +the run ends in .*blocked: {blocked.peer[-8:]}", shown), shown
                await output_of(founder, "stop")

                [status] = await until([stays], lambda seen: seen[0].phase == "finished")
                late_s = trio.current_time() - ends_s
                print(f"the volunteer finished {late_s:.1f} s after the deadline")
                assert -2 < late_s < LATE_S_MAX
                assert not founder.up
                assert status.stop_reason == "a steward decided to finish it"
                await output_of(stays, "export", "--out", tmp_path / "model.safetensors")
    assert (tmp_path / "model.safetensors").stat().st_size


async def check_that_only_the_founder_decides(founder: SingleNode, volunteer: SingleNode) -> None:
    assert re.search(rf"stewards +Ada \({founder.peer[-8:]}\)", await output_of(volunteer, "status"))
    for command in (["finish"], ["merge", "rollback", "1"], ["peers", "block", founder.peer]):
        refused = await attempt(volunteer, *command)
        assert refused.returncode == 1
        assert "only a steward" in refused.stderr
        assert f"Ada ({founder.peer[-8:]})" in refused.stderr
        assert "gossamer stop" in refused.stderr


@pytest.mark.system
@pytest.mark.timeout(2 * WAIT_S_MAX)
async def test_founder_stays_a_steward_with_a_new_key(tmp_path: Path) -> None:
    founder = SingleNode(tmp_path, "founder")
    spec, data = tmp_path / "run.toml", tmp_path / "questions.jsonl"
    await write_spec(founder, spec, data)
    spec.write_text(
        spec.read_text().replace("[merge]\n", "[merge]\nperiod_s = 1\n")
    )  # The former key is absent.
    with founder.running("--run", str(spec), "--data", str(data), "--listen", "/ip4/127.0.0.1/tcp/0"):
        await until([founder], lambda statuses: statuses[0].last_merge is not None)
    renewed = json.loads(await output_of(founder, "keys", "renew", "--json"))
    assert renewed["steward_of"] == [NAME]
    Path(renewed["former"]["file"]).unlink()
    with founder.running():
        [status] = await until([founder], lambda statuses: statuses[0].phase == "training")
        assert status.stewards.peers == [founder.peer, renewed["peer"]]
        await output_of(founder, "finish", "--now")
        await until([founder], lambda statuses: statuses[0].phase == "finished")
