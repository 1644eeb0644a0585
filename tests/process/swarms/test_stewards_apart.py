"""Two stewards change the plan without knowing of each other, and a ruinous rate is undone."""

import contextlib
import json
import re
from pathlib import Path

import pytest

from gossamer.cli.testnet.node_process import free_ports
from tests.process.changing import has_text, have_merged, plan, spec_of, stop, write_text
from tests.process.public_run import output_of
from tests.process.single_node import SingleNode
from tests.process.swarm import WAIT_S_MAX, until


def have_both(merge):
    return merge and len(merge.contributors) == 2


@pytest.mark.system
@pytest.mark.timeout(6 * WAIT_S_MAX)
async def test_no_change_of_another_steward_brings_withdrawn_text_back(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    ana, bo = nodes = [SingleNode(tmp_path, name, apart=True) for name in ("Ana", "Bo")]
    for node, port in zip(nodes, free_ports(2), strict=True):
        node.home.config_file.write_text(f'upnp = false\nlisten = ["/ip4/127.0.0.1/tcp/{port}"]\n')
    Path("text").mkdir()
    for word in ("letter", "diary", "poem"):
        write_text(Path(f"text/{word}.jsonl"), word, 200)
    await plan(ana, ["--public", f"--steward={bo.peer}", "--steps=100000"])

    with contextlib.ExitStack() as running:

        async def alone(node, *change):
            running.enter_context(node.running())
            [before] = await until([node], lambda seen: seen[0].last_merge)
            await output_of(node, "train", "change", *change, "--yes")
            await until([node], lambda seen: len(seen[0].changes) > len(before.changes) and seen[0].uptime_s)
            await stop(node)

        async def meet(*words):
            for node in nodes:
                running.enter_context(node.running())

            def agree(seen):
                merges = {each.last_merge.record if have_both(each.last_merge) else None for each in seen}
                is_clean = not any(has_text(node, word) for node in nodes for word in words)
                return len(merges) == 1 and all(merges) and is_clean

            await until(nodes, agree)
            assert [len(spec_of(node).withdrawals) for node in nodes] == [len(words)] * 2
            assert all(has_text(node, "file") for node in nodes)

        running.enter_context(ana.running("--run=run.toml", "--base=model", "--data=text", "--no-public"))
        await until([ana], lambda _: True)
        running.enter_context(
            bo.running(json.loads(await output_of(ana, "invite", "--json"))["invite"], verb="join")
        )
        await until(nodes, lambda seen: have_merged(nodes, seen[0]))
        for node in nodes:
            await stop(node)

        await alone(bo, "--learning-rate=1e-4")
        await alone(ana, "--remove=text/letter.jsonl")
        Path("text/letter.jsonl").unlink()
        await meet("letter")
        for node in nodes:
            await stop(node)

        await alone(bo, "--remove=text/diary.jsonl")
        await alone(ana, "--remove=text/poem.jsonl")
        await meet("letter", "diary", "poem")

        await output_of(ana, "train", "change", "--learning-rate=1", "--yes")
        seen = await until(nodes, lambda seen: all("diverge" in each.changes[-1].what for each in seen))
        await until(nodes, lambda seen: all(each.phase == "training" and each.loss for each in seen))
    assert all(spec_of(node).optimizer.learning_rate < 0.01 for node in nodes)
    logs = "".join((node.home.logs_folder / "node.log").read_text() for node in nodes)
    assert not re.search(r'"banned"', logs), seen
