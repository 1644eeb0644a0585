"""A founder changes the plan in mid-run. One volunteer is online, and another returns after the founder has left."""

import contextlib
import json
import re
from pathlib import Path

import pytest

from gossamer.cli.testnet.node_process import free_ports
from gossamer.node.runs.past_runs import past_runs
from tests.p2p.libp2p.kad_nodes import open_nodes
from tests.process.changing import STEPS, have_merged, plan, spec_of, stop, write_text
from tests.process.public_run import attempt, output_of
from tests.process.single_node import SingleNode
from tests.process.swarm import WAIT_S_MAX, until

RATE = 1e-4
NOTICE = "We found a book: [bold]<b>$HOME</b>"


@pytest.mark.system
@pytest.mark.timeout(4 * WAIT_S_MAX)
async def test_volunteers_follow_a_change_of_plan(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    founder, online, away = nodes = [
        SingleNode(tmp_path, name, apart=True) for name in ("Founder", "Online", "Away")
    ]
    for node, port in zip(nodes, free_ports(3), strict=True):
        node.home.config_file.write_text(f'upnp = false\nlisten = ["/ip4/127.0.0.1/tcp/{port}"]\n')
    await plan(founder, ["--public"])
    async with open_nodes(2) as dht:
        with contextlib.ExitStack() as running:

            def start(node, *options, verb="run"):
                network = ("--public", "--bootstrap", dht[0].address)
                running.enter_context(
                    node.running(*options, *network, "--display-name", node.name, verb=verb)
                )

            start(founder, "--run=run.toml", "--base=model", "--data=text", "--wait-for=3")
            await until([founder], lambda _: True)
            invite = json.loads(await output_of(founder, "invite", "--json"))["invite"]
            for node in (online, away):
                start(node, invite, verb="join")
            await until(nodes, lambda seen: have_merged(nodes, seen[0]))
            await stop(away)
            first, first_id = spec_of(founder), founder.status.run_id

            write_text(Path("text/book.jsonl"), "tale", 500)
            change = ("train", "change", "--data=text", f"--learning-rate={RATE}")
            assert "only" in (await attempt(online, *change, "--yes")).stderr
            asked = await attempt(founder, *change)
            assert asked.returncode
            assert re.search(r"data +adds 500 .*\nlength .*\nrate +0.0001, instead of", asked.stderr), (
                asked.stderr
            )
            await output_of(founder, *change, "--data-license=MIT", "--yes")
            moved = [founder, online]
            await until(moved, lambda seen: all(each.changes and not each.is_changing for each in seen))
            await output_of(founder, "notice", NOTICE)
            await until([online], lambda seen: seen[0].notice)
            later_invite = json.loads(await output_of(online, "invite", "--json"))["invite"]
            await stop(founder)

            running.enter_context(away.running())
            seen = await until([online, away], lambda seen: all(each.result for each in seen))
            running.enter_context(founder.running())
            seen += await until([founder], lambda seen: seen[0].result)
            assert NOTICE in (shown := await output_of(away, "status"))
            assert re.search(r"plan +changed at step \d+ by Founder .*: adds 500 ", shown), shown
            await output_of(away, "export", "--out=tuned")

            newcomer = SingleNode(tmp_path, "Newcomer", apart=True)
            newcomer.home.config_file.write_text('upnp = false\nlisten = ["/ip4/127.0.0.1/tcp/0"]\n')
            assert "500 texts" in await output_of(newcomer, "swarms", "show", invite)
            start(newcomer, invite, verb="join")
            seen += await until([newcomer], lambda seen: seen[0].phase == "finished")

    assert len({(each.run_id, each.last_merge.weights_hash, each.private) for each in seen}) == 1
    assert (seen[0].private, seen[0].run_name) == (False, "tales")
    assert invite[:40] == later_invite[:40]
    spec = spec_of(away)
    assert (seen[0].run_id, spec.optimizer.learning_rate) == (first_id, RATE)
    # The steps that the swarm takes while the change is planned come off all sources alike.
    planned = int(re.search(r"length: (\d+) more steps", spec.plan.changes[0].what)[1])
    added = spec.mixed_sources[0].share * planned
    assert added == pytest.approx(
        STEPS * spec.mixed_sources[0].size_bytes / first.shared_data.size_bytes, rel=0.1
    )
    assert spec.first_step < STEPS
    assert "files were added" not in (founder.home.logs_folder / "node.log").read_text()
    card = Path("tuned/README.md").read_text()
    assert all(node.name in card for node in nodes), card
    assert re.findall(r"License of that data \| (.*) \|", card) == ["not stated", "MIT"]
    for member in seen[1].contributions.members:
        assert re.search(rf"{member.name} .* {member.share:.1%}", card), card
        assert f"{member.share:.1%}" in seen[1].result.members_text
    assert len(past_runs(online.home)) == 1
    assert spec.shared_data.listing == first.shared_data.listing
