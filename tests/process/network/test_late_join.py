"""A friend joins a long pretraining run over a slow link, and is killed while it downloads the weights.

Run with ``-s`` to see the figures. Needs root and iproute2.
"""

from pathlib import Path

import pytest
import trio
from safetensors.torch import load_file
from torch.testing import assert_close

from gossamer.common.formatting import format_bytes
from gossamer.node.daemon.control.socket import MergeNow, ask
from gossamer.node.runs.past_runs import past_runs
from gossamer.training.codecs.registry import UPDATE_CODECS
from gossamer.training.outer.partitions import PARTITIONS_MAX
from gossamer.training.outer.state import state_bytes
from tests.preloaded.shortcuts import shorten
from tests.process.network.namespaces import ip, local_network
from tests.process.readme_steps import logged, output
from tests.process.single_node import SingleNode
from tests.process.swarm import WAIT_S_MAX, merged_together, report_same_merge, until
from tests.training.publish.gguf_models import save_model

pytestmark = pytest.mark.system

AGE = 20
"""Members retain this many updates. In a younger run, the friend would replay them instead of downloading the state."""
BITS_PER_S_MAX = 4_000_000
DOWNLOAD_STEPS = 100
"""On any machine, the download lasts at least this many of the founder's steps. A merge is due after ten."""
RUN = ("--model", "shape", "--from-scratch", "--data", "days.txt", "--share-data", "--private")
LENGTH = ("--steps", "20000")
MEMBER = ("--device", "cpu", "--threads", "1")


@pytest.fixture
def spaces(tmp_path, monkeypatch):
    """Most of the model's million parameters are embeddings, and its context is short, so that steps are cheap."""
    monkeypatch.chdir(tmp_path)
    shorten(monkeypatch, {"gossip.merge.rounds.adopter.UPDATES_RETAINED_MAX": AGE})
    monkeypatch.setenv("PACED_STEP_S", "0.15")
    save_model(Path("shape"), "smollm2", vocab_size=16_384, num_hidden_layers=1, max_position_embeddings=8)
    Path("shape/model.safetensors").unlink()
    Path("days.txt").write_text("".join(f"On day {day}, the cow says moo.\n" for day in range(400)))
    with local_network(2) as names:
        yield names


def member(name, namespace):
    node = SingleNode(Path.cwd(), name, namespace=namespace)
    node.home.config_file.write_text("lan = false\nupnp = false\nmeasure = []\ncompile = false\n")
    return node


def limit_uplinks(spaces, bits_per_s):
    shape = ("rate", f"{bits_per_s:.0f}bit", "burst", "16kb", "latency", "100ms")
    for space in spaces:
        ip("netns", "exec", space, "tc", "qdisc", "add", "dev", "eth0", "root", "tbf", *shape)


def height(status):
    return status.last_merge.height if status.last_merge else 0


async def status_when(node, condition):
    """Unlike ``until``, this also accepts the status of a node that is still starting."""
    with trio.move_on_after(2 * WAIT_S_MAX):
        while True:
            assert node.up, node.log_tail()
            await node.refresh()
            if node.status and condition(node.status):
                return node.status
            await trio.sleep(0.25)
    raise AssertionError(f"{node.status}\n{node.log_tail()}")


def is_past_half(status):
    return (
        status.arrival and status.arrival.remaining_s and status.arrival.received > 0.6 * status.arrival.total
    )


async def test_a_late_friend_resumes_its_download_and_contributes(spaces):
    both = ada, bo = member("ada", spaces[0]), member("bo", spaces[1])
    with ada.running(*RUN, *LENGTH, *MEMBER):
        await status_when(ada, height)
        for _ in range(AGE):
            await ask(ada.home.control_socket, "merge_now", MergeNow(), timeout_s=WAIT_S_MAX)
        old = await status_when(ada, lambda now: height(now) > AGE and now.tokens_per_s)
        step_s = old.tokens / old.step / old.tokens_per_s
        state = state_bytes(old.parameters)
        bits_per_s = min(BITS_PER_S_MAX, 8 * state / (DOWNLOAD_STEPS * step_s))
        limit_uplinks(spaces, bits_per_s)
        print(f"\n{format_bytes(state)} at {bits_per_s / 1e6:.1f} Mbit/s")

        with bo.running(output("invite", "--home", "ada")["invite"], *MEMBER, verb="join"):
            costs = await logged(bo, "costs of joining")
            begun = await status_when(bo, lambda now: now.arrival and now.arrival.remaining_s)
            first = height(await status_when(ada, height))
            killed = await status_when(bo, is_past_half)
        last = height(await status_when(ada, height))
        print(f"killed at {killed.arrival.text}, after merges {first} to {last}")
        assert (killed.step, killed.last_merge) == (begun.step, None)
        assert costs["download"] == state + past_runs(ada.home)[0].spec.shared_data.size_bytes
        assert "fetching the model" not in (bo.home.logs_folder / "node.log").read_text()

        with bo.running():
            resumed = await status_when(bo, lambda now: now.arrival)
            back = height(await status_when(ada, height))
            caught_up = await status_when(bo, height)
            received = [format_bytes(each.bytes_received) for each in (killed, caught_up)]
            print(f"resumed at {resumed.arrival.text}; caught up during merges {back} to {height(caught_up)}")
            print(f"received {received[0]} before the kill, and {received[1]} after it")
            # Two partitions may have been unfinished. Each merge since the kill adds an update.
            missing = state - killed.arrival.received + 2 * state / PARTITIONS_MAX
            updates = (height(caught_up) - last + 1) * UPDATE_CODECS["nf2z"].size_bytes(old.parameters)
            assert resumed.arrival.received - resumed.bytes_received >= state - missing
            assert caught_up.bytes_received <= missing + updates
            assert last - first + height(caught_up) - back >= 3

            together, _ = await until(both, merged_together)
            print(f"both contributed to merge {height(together)}")
            output("finish", "--now", "--home", "ada")
            await until(
                both,
                lambda each: {now.phase for now in each} == {"finished"} and report_same_merge(each, AGE),
            )
            for node in both:
                output("export", "--home", node.name, "--out", f"model-{node.name}")
    assert_close(
        load_file("model-ada/model.safetensors"), load_file("model-bo/model.safetensors"), rtol=0, atol=0
    )
