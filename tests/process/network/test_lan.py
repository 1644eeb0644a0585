"""LAN discovery between real processes in network namespaces, including forged announcements."""

import contextlib
import json
import time
from pathlib import Path
from typing import Any

import pytest
import trio

from gossamer.node.daemon.network.lan import CANDIDATE_PAUSE_S
from gossamer.training.spec.run_spec import load_run_spec, run_id
from tests.preloaded.shortcuts import shorten
from tests.process.network.namespaces import ip, local_network
from tests.process.single_node import SingleNode, running
from tests.process.swarm import SPEC, merged_together, until, with_steps

SEARCH_S = 8.0
FIRST_QUERIES_S = 16.0
"""A new browser has sent its last query by this time."""


@pytest.mark.system
async def test_members_find_each_other_without_addresses(tmp_path: Path) -> None:
    """One node has the spec, one has only the run id, and a third, in another run, is not contacted."""
    spec_file, other_file = tmp_path / "run.toml", tmp_path / "other.toml"
    spec_file.write_text(SPEC)
    other_file.write_text(with_steps(16_000))
    run = run_id(load_run_spec(spec_file)).hex()
    with local_network(2) as (left, right):
        first = SingleNode(tmp_path, "first", namespace=left)
        second = SingleNode(tmp_path, "second", namespace=right)
        stranger = SingleNode(tmp_path, "stranger", namespace=right)
        lan, elsewhere = ("--lan", "--no-private", "--threads", "1"), ("--listen", "/ip4/0.0.0.0/tcp/4101")
        with (
            stranger.running("--run", str(other_file), *lan, *elsewhere),
            first.running("--run", str(spec_file), *lan),
            second.running("--run", run, *lan),
        ):
            await until([stranger], lambda statuses: True)
            merged = await until([first, second], merged_together)
            (alone,) = await until([stranger], lambda statuses: True)
    assert merged[1].run_id == run
    assert alone.peers == []
    assert not any(status.refusals.get("wrong-run") for status in (*merged, alone))


@pytest.mark.system
def test_announcement_flood_yields_few_and_only_local_candidates(tmp_path: Path) -> None:
    """Half of the 300 fake members are outside the network and are dropped. The rest are rate-limited."""
    with (
        local_network(2) as (left, right),
        running([str(FLOOD)], tmp_path / "flood.log", namespace=left) as flood,
    ):
        began_s = time.perf_counter()
        with running([str(SEARCH), str(SEARCH_S)], tmp_path / "search.log", namespace=right) as search:
            assert search.wait(60) == 0, (tmp_path / "search.log").read_text()
        took_s = time.perf_counter() - began_s
        assert flood.poll() is None, (tmp_path / "flood.log").read_text()
    records = candidates(tmp_path / "search.log")
    assert 2 <= len(records) <= took_s / CANDIDATE_PAUSE_S + 1
    assert {address for record in records for address in record["addresses"]} == {"/ip4/10.77.0.1/tcp/4100"}


@pytest.mark.system
def test_invalid_name_does_not_end_the_search(tmp_path: Path) -> None:
    with (
        local_network(2) as (left, right),
        running([str(NO_NAME)], tmp_path / "no_name.log", namespace=left),
        running([str(SEARCH), "60"], tmp_path / "neighbour.log", namespace=left),
        running([str(SEARCH), str(SEARCH_S)], tmp_path / "search.log", namespace=right) as search,
    ):
        assert search.wait(60) == 0, (tmp_path / "search.log").read_text()
    assert candidates(tmp_path / "search.log")


@pytest.mark.system
async def test_discovery_works_on_one_host_and_after_a_network_appears(tmp_path: Path, monkeypatch) -> None:
    """The third host starts without a network, like a laptop that is on its way home."""
    shorten(monkeypatch, {"node.daemon.network.lan.INTERFACES_POLL_S": 1.0})
    logs = [tmp_path / name for name in ("one.log", "other.log", "late.log")]
    with local_network(2) as (left, right), contextlib.ExitStack() as stack, trio.fail_after(200):
        ip("-n", right, "addr", "flush", "dev", "eth0")
        for log_file, namespace in zip(logs, (left, left, right), strict=True):
            stack.enter_context(running(["-u", str(SEARCH), "300"], log_file, namespace=namespace))
        while "discovery is unavailable" not in logs[2].read_text():
            await trio.sleep(0.2)
        ip("-n", right, "addr", "add", "10.77.0.2/24", "dev", "eth0")
        while any(len(candidates(each)) < 2 for each in logs):
            await trio.sleep(0.2)
        await trio.sleep(2 * CANDIDATE_PAUSE_S)  # Any further candidate would follow.
    for log_file, others in zip(logs, ([1, 2], [1, 2], [1, 1]), strict=True):
        found = sorted(record["addresses"][0] for record in candidates(log_file))
        assert found == [f"/ip4/10.77.0.{number}/tcp/4100" for number in others]


@pytest.mark.system
async def test_hosts_that_missed_all_announcements_find_each_other(tmp_path: Path, monkeypatch) -> None:
    shorten(monkeypatch, {"node.daemon.network.lan.BROWSE_S": FIRST_QUERIES_S + 2})
    logs = [tmp_path / "left.log", tmp_path / "right.log"]
    with local_network(2) as (left, right), contextlib.ExitStack() as stack:
        ip("-n", right, "link", "set", "eth0", "down")  # It keeps its address.
        for log_file, namespace in zip(logs, (left, right), strict=True):
            stack.enter_context(running(["-u", str(SEARCH), "300"], log_file, namespace=namespace))
        with trio.fail_after(200):
            while not all("announced" in each.read_text() for each in logs):
                await trio.sleep(0.2)
            await trio.sleep(FIRST_QUERIES_S)
            assert not any(map(candidates, logs))
            ip("-n", right, "link", "set", "eth0", "up")
            while not all(map(candidates, logs)):
                await trio.sleep(0.2)


def candidates(log_file: Path) -> list[dict[str, Any]]:
    """Return the candidates that lan_search.py printed among its log lines."""
    return [json.loads(line) for line in log_file.read_text().splitlines() if line.startswith("{")]


FLOOD = Path(__file__).parent / "lan_flood.py"
NO_NAME = Path(__file__).parent / "lan_no_name.py"
SEARCH = Path(__file__).parent / "lan_search.py"
