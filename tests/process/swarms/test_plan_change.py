"""A founder changes the plan in mid-run. One volunteer is online, and another returns after the founder has left."""

import contextlib
import json
import re
from pathlib import Path

import pytest
import trio

from gossamer.cli.testnet.node_process import free_ports
from gossamer.node.runs.past_runs import past_run
from gossamer.training.spec.run_spec import first_run_id
from tests.p2p.libp2p.kad_nodes import open_nodes
from tests.process.public_run import attempt, output_of
from tests.process.single_node import SingleNode
from tests.process.swarm import WAIT_S_MAX, until
from tests.training.tiny_models import save_model

STEPS, RATE = 200, 1e-4
NOTICE = "We found a book: [bold]<b>$HOME</b>"


def write_text(file, word, count):
    lines = (json.dumps({"text": f"{word} {number} is in room {number % 7}"}) for number in range(count))
    file.write_text("\n".join(lines))


def have_merged(nodes, status):
    members = status.contributions.members if status.contributions else ()
    return {each.peer for each in members if each.share > 0} >= {node.peer for node in nodes}


def spec_of(node):
    return past_run(node.home, node.home.remembered_run()).spec


async def stop(node):
    node.process.terminate()
    assert await trio.to_thread.run_sync(node.process.wait, WAIT_S_MAX) == 0


async def plan(founder, public):
    Path("text").mkdir(exist_ok=True)
    write_text(Path("text/first.jsonl"), "file", 2000)
    save_model(Path("model"), "llama")
    options = ("--model=model", "--lora", "--data=text", "--share-data", "--context=32", f"--steps={STEPS}")
    await output_of(founder, "train", "new", "run.toml", "--name=tales", *options, *public)
    text = re.sub(r"(?m)^batch = \d+$", "batch = 2", Path("run.toml").read_text())
    text = re.sub(r"(?m)^(replay|measure_forgetting) = .*$", "", text)  # They would take most of the time.
    Path("run.toml").write_text(re.sub(r"(?m)^every_steps = \d+$", "every_steps = 10", text))


@pytest.mark.system
@pytest.mark.timeout(4 * WAIT_S_MAX)
@pytest.mark.parametrize("is_public", [True, False], ids=["public", "private"])
async def test_volunteers_follow_a_change_of_plan(tmp_path, monkeypatch, is_public):
    monkeypatch.chdir(tmp_path)
    founder, online, away = nodes = [
        SingleNode(tmp_path, name, apart=True) for name in ("Founder", "Online", "Away")
    ]
    for node, port in zip(nodes, free_ports(3), strict=True):
        node.home.config_file.write_text(f'upnp = false\nlisten = ["/ip4/127.0.0.1/tcp/{port}"]\n')
    await plan(founder, ["--public"] * is_public)
    async with open_nodes(2) as dht:
        with contextlib.ExitStack() as running:

            def start(node, *options, verb="run"):
                network = ("--public", "--bootstrap", dht[0].address) * is_public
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
            await until(moved, lambda seen: all(each.run_id != first_id and each.last_merge for each in seen))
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
    assert (seen[0].private, seen[0].run_name) == (not is_public, "tales")
    assert invite[:40] == later_invite[:40]
    spec = spec_of(away)
    assert (first_run_id(spec).hex(), spec.optimizer.learning_rate) == (first_id, RATE)
    # The steps that the swarm takes while the change is planned come off all sources alike.
    planned = int(re.search(r"length: (\d+) more steps", spec.follows.changes[0].what)[1])
    done, added = spec.earlier.length / first.step_tokens, spec.mixed_sources[0].share * planned
    print(f"steps before: {done:.0f}, after: {spec.train.steps}, of which for the book: {added:.0f}")
    assert added == pytest.approx(
        STEPS * spec.mixed_sources[0].size_bytes / first.shared_data.size_bytes, rel=0.1
    )
    assert done < STEPS
    assert [each.id for each in spec.earlier.runs] == [first_id]
    assert "files were added" not in (founder.home.logs_folder / "node.log").read_text()
    card = Path("tuned/README.md").read_text()
    assert all(node.name in card for node in nodes), card
    assert re.findall(r"License of that data \| (.*) \|", card) == ["not stated", "MIT"]
    for member in seen[1].contributions.members:
        assert re.search(rf"{member.name} .* {member.share:.1%}", card), card
        assert f"{member.share:.1%}" in seen[1].result.members_text
    assert not (online.home.run_folder(bytes.fromhex(first_id)) / "checkpoints").exists()
    assert spec.shared_data.listing == first.shared_data.listing
