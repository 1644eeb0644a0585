"""Three real nodes block one of them and roll back, from the command line, and keep both across restarts."""

import json
from pathlib import Path

import pytest
import trio

from tests.process.swarm import ON_REQUEST, gossamer, small_swarm, until

pytestmark = pytest.mark.system


async def command(node, *arguments):
    done = await trio.to_thread.run_sync(gossamer, *arguments, "--home", node.home.config_file.parent)
    assert done.returncode == 0, done.stderr
    return done.stdout


async def merged(node):
    return json.loads(await command(node, "merge", "now", "--json"))


async def restart(node, bootstrap):
    node.kill()
    node.start([bootstrap.address])
    await until([node], lambda statuses: any(peer.state == "alive" for peer in statuses[0].peers))


async def test_blocks_and_rollbacks_take_a_majority_and_survive_a_restart(tmp_path: Path) -> None:
    async with small_swarm(tmp_path, nodes=3, spec=ON_REQUEST) as (first, second, third):
        everyone = await until(
            [first, second, third], lambda all_: all(len(s.peers) == 2 and s.step for s in all_)
        )
        await until([first], lambda statuses: all(peer.state == "alive" for peer in statuses[0].peers))
        good, faulty = await merged(first), everyone[2].peer
        assert len(good["contributors"]) == 3
        await until([first], lambda statuses: all(peer.tokens_per_s for peer in statuses[0].peers))
        listed = json.loads(await command(first, "peers", "--json"))
        assert [(peer["device"], peer["version"]) for peer in listed] == [("CPU", everyone[0].version)] * 2
        await command(first, "picture", "--out", tmp_path / "progress.png")
        assert (tmp_path / "progress.png").read_bytes().startswith(b"\x89PNG")

        assert "it takes 2 to put it out" in await command(first, "peers", "block", faulty[-6:])
        assert faulty in (await merged(first))["contributors"]
        await restart(first, second)
        await until([second], lambda statuses: any(peer.in_merges.blocks for peer in statuses[0].peers))
        assert "out of the merges" in await command(second, "peers", "block", faulty)
        await until([third], lambda statuses: any("blocked" in problem for problem in statuses[0].problems))
        await restart(second, first)
        assert faulty not in (await merged(second))["contributors"]
        assert "blocked by 2 members, so it is out of the merges" in " ".join(
            (await command(second, "peers")).split()
        )

        assert f"merge {good['height']}" in await command(first, "merge", "rollback")
        assert "Ask the other members" in await command(first, "merge", "rollback", str(good["height"]))
        await restart(first, second)
        await command(second, "merge", "rollback", str(good["height"]))

        def is_back(statuses):
            return all(s.last_merge and s.last_merge.weights_hash == good["weights_hash"] for s in statuses)

        await until([first, second], is_back)
        await restart(second, first)
        await until([first, second], is_back)
        assert (await merged(second))["weights_hash"] != good["weights_hash"]
