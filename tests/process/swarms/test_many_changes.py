"""A private run takes six changes of plan without a restart, while one member is away and another is paused."""

import contextlib
import json
from pathlib import Path

import pytest

from tests.process.changing import has_text, have_merged, plan, spec_of, stop, write_text
from tests.process.public_run import output_of
from tests.process.single_node import SingleNode
from tests.process.swarm import WAIT_S_MAX, until

CHANGES = (
    "--data=tale.jsonl",
    "--data=poem.jsonl",
    "--remove=tale.jsonl",
    "--learning-rate=1e-4",
    "--undo",
    "--undo",
)


def counts_of(status):
    shares = sorted((each.peer, each.merges, each.share) for each in status.contributions.members)
    return status.progress, status.steps_total, status.contributions.merges, shares, status.change_marks


@pytest.mark.system
@pytest.mark.timeout(6 * WAIT_S_MAX)
async def test_members_keep_their_process_and_agree_on_every_figure(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    nodes = [SingleNode(tmp_path, name, apart=True) for name in ("Ana", "Bo", "Paused", "Away")]
    (ana, bo, paused, away), present = nodes, nodes[:3]
    for node in nodes:
        node.home.config_file.write_text('upnp = false\nlisten = ["/ip4/127.0.0.1/tcp/0"]\n')
    await plan(ana, ["--steps=100000"])
    for word in ("tale", "poem"):
        write_text(Path(f"{word}.jsonl"), word, 300)

    with contextlib.ExitStack() as running:
        running.enter_context(ana.running("--run=run.toml", "--base=model", "--data=text"))
        await until([ana], lambda _: True)
        invite = json.loads(await output_of(ana, "invite", "--json"))["invite"]
        for node in nodes[1:]:
            running.enter_context(node.running(invite, verb="join"))
        await until(nodes, lambda seen: have_merged(nodes, seen[0]))
        await stop(away)
        await output_of(paused, "pause")
        before = await until(present, lambda seen: seen[2].phase == "paused")
        logged = [len((node.home.logs_folder / "node.log").read_text()) for node in present]

        for number, change in enumerate(CHANGES, 1):
            await output_of(ana, "train", "change", change, "--yes")
            height = ana.status.last_merge.height + 1

            def have_followed(seen, number=number, height=height):
                is_entered = all(len(each.changes) == number and not each.is_changing for each in seen)
                return (
                    is_entered and not (seen[0].pause or seen[1].pause) and seen[0].last_merge.height > height
                )

            seen = await until(present, have_followed)
            assert [(each.pid, each.run_id) for each in seen] == [(each.pid, each.run_id) for each in before]
            assert seen[2].phase == "paused"
        for node, start in zip(present, logged, strict=True):
            text = (node.home.logs_folder / "node.log").read_text()[start:]
            assert "read again" not in text
            assert all(away.peer in line for line in text.splitlines() if '"disconnected"' in line), text

        running.enter_context(away.running())
        await output_of(paused, "resume")
        await until(nodes, lambda seen: len(seen[0].last_merge.contributors) == 4)
        for node in (ana, bo):
            await output_of(node, "finish", "--now")
        seen = await until(nodes, lambda seen: all(each.result for each in seen))

    assert len({each.last_merge.weights_hash for each in seen}) == 1
    assert counts_of(seen[0]) == counts_of(seen[1])
    own, other = (
        {(point.step, point.height): point.loss for point in each.curve.points} for each in seen[:2]
    )
    assert len(common := own.keys() & other.keys()) > 1
    assert [own[each] for each in common] == pytest.approx([other[each] for each in common], abs=1e-4)
    steps = {height: step for step, height in other}
    assert all(steps.get(height, step) == step for step, height in [*own][:-1])
    assert all(spec_of(node) == spec_of(ana) for node in nodes)
    assert [(has_text(node, "tale"), has_text(node, "poem")) for node in (bo, paused, away)] == [
        (False, True)
    ] * 3
