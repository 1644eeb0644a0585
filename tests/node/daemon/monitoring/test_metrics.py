"""The metrics page matches ``gossamer status`` and follows Prometheus naming conventions."""

import json
import re
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
import trio
import trio.testing
from msgspec.structs import replace
from prometheus_client import Metric
from prometheus_client.parser import text_string_to_metric_families
from trio.testing import MockClock

from gossamer.node.daemon.monitoring.metrics import CONTRIBUTORS_MAX, LAG_PROBE_S, PAGE_S_MAX, MetricsPage
from gossamer.node.status import MEMBER_STATES, NodeStatus, PauseStatus, Phase
from tests.cli.fake_node import MERGE, PEERS, RECORDS, custom_status, status_of
from tests.node.daemon.dashboard.canned import CONTRIBUTIONS, CURVE

METRIC = re.compile(r"\b(?:gossamer|process)_\w+")
README = Path(__file__).parents[4] / "examples" / "grafana" / "README.md"
DASHBOARD = Path(__file__).parents[4] / "examples" / "grafana" / "gossamer.json"

GOSSIP = status_of(
    0,
    last_merge=MERGE,
    last_merge_s_ago=12.5,
    merges=4,
    refusals={"hash": 2, "stall": 7},
    problem="wait",
    curve=CURVE,
    contributions=CONTRIBUTIONS,
    remaining_s=90.0,
    learning_rate=1e-3,
    gradient_norm=0.5,
)
UNSEEN = {
    "gossamer_uptime_seconds",
    "gossamer_run_step",
    "gossamer_learning_rate",
    "gossamer_gradient_norm",
    "gossamer_tokens",
    "gossamer_paused",
    "gossamer_members_paused",
    "gossamer_sent_today_bytes",
    "gossamer_received_today_bytes",
    "gossamer_merge_contributed",
    "gossamer_best_merge_height",
    "gossamer_member_tokens",
    "gossamer_member_merges",
    "gossamer_mixes_one_sided_total",
    "gossamer_duplicate_batches_total",
    "gossamer_peers_ceiling",
    "gossamer_event_loop_lag_seconds_count",
    "gossamer_event_loop_lag_seconds_sum",
    "gossamer_event_loop_lag_seconds_created",
}
"""Metrics that are served but appear in no Grafana panel."""
ONE_BYTE = status_of(0, records=RECORDS, unit="token", phase="joining")


@pytest.fixture(name="clock", autouse=True)
def stopped_clock(mock_clock: MockClock) -> MockClock:
    """Freeze time so that the cached page never expires on its own."""
    return mock_clock


async def page_of(status: NodeStatus) -> dict[str, Metric]:
    """Return the metrics by name, as parsed by Prometheus' own parser."""
    text = (await MetricsPage(lambda: status).text()).decode()
    return {metric.name: metric for metric in text_string_to_metric_families(text)}


def values(metric: Metric) -> dict[str, float]:
    """Return the samples of ``metric`` by their only label value, or by "" if they have no label."""
    return {"".join(sample.labels.values()): sample.value for sample in metric.samples}


async def test_custom_run_serves_logged_values_and_no_planned_steps() -> None:
    page = await page_of(custom_status())
    assert values(page["gossamer_logged"]) == {"accuracy": 0.75, "lr": 3e-5}
    assert values(page["gossamer_loss"]) == {"": -0.5}
    assert "gossamer_steps_planned" not in page


@pytest.mark.skipif(sys.platform != "linux", reason="process metrics need /proc")
async def test_process_metrics_include_a_child_and_keep_its_cpu_time() -> None:
    def usage(page: dict[str, Metric]) -> tuple[float, float]:
        return values(page["process_resident_memory_bytes"])[""], values(page["process_cpu_seconds"])[""]

    code = "import time\nb = b'x' * (128 << 20)\nwhile time.process_time() < 0.4: pass\nprint(flush=True)\ninput()"
    memory, cpu_s = usage(await page_of(GOSSIP))
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        child.stdout.readline()
        memory_with_child, cpu_s_with_child = usage(await page_of(GOSSIP))
        child.communicate(b"\n")
    assert memory_with_child > memory + (64 << 20)
    assert usage(await page_of(GOSSIP))[1] >= cpu_s_with_child > cpu_s + 0.3


async def test_metrics_match_the_status() -> None:
    page = await page_of(GOSSIP)
    actual = {name: values(metric).get("") for name, metric in page.items()}
    # A counter's family name has no _total suffix.
    expected = {
        "gossamer_step": 50,
        "gossamer_steps_planned": 100,
        "gossamer_tokens": 51_200,
        "gossamer_tokens_per_second": 12_345,
        "gossamer_loss": 2.75,
        "gossamer_problem": 1,
        "gossamer_uptime_seconds": 75,
        "gossamer_connections": 1,
        "gossamer_relayed_connections": 0,
        "gossamer_sent_bytes": 3 << 20,
        "gossamer_received_bytes": 2 << 20,
        "gossamer_merge_height": 1,
        "gossamer_merge_age_seconds": 12.5,
        "gossamer_merge_duration_seconds": 0.5,
        "gossamer_merge_contributors": 3,
        "gossamer_merge_contributed": 1,
        "gossamer_merges": 4,
        "gossamer_mixes": 9,
        "gossamer_mixes_failed": 1,
        "gossamer_mixes_one_sided": 0,
        "gossamer_disk_bytes": 5 << 20,
        "gossamer_checkpoint_step": 40,
        "gossamer_remaining_seconds": 90,
        "gossamer_held_out_loss": 2.5,
        "gossamer_best_held_out_loss": 2.0,
        "gossamer_best_merge_height": 4,
    }
    assert {name: actual[name] for name in expected} == expected
    assert values(page["gossamer_member_tokens"]) == {PEERS[0]: 3000, PEERS[1]: 6000}
    assert values(page["gossamer_member_merges"]) == {PEERS[0]: 11, PEERS[1]: 12, PEERS[2]: 2}
    assert values(page["gossamer_member_share_ratio"]) == {PEERS[0]: 0.3, PEERS[1]: 0.6, PEERS[2]: 0.1}
    assert values(page["gossamer_refusals"]) == {"hash": 2, "stall": 7}
    assert values(page["gossamer_members"]) == {**dict.fromkeys(MEMBER_STATES, 0), "alive": 2}
    assert {phase for phase, on in values(page["gossamer_phase"]).items() if on} == {"training"}
    (node,) = page["gossamer_node_info"].samples
    assert (node.labels["peer"], node.labels["run"], node.labels["unit"]) == (PEERS[0], "demo", "byte")


async def test_metrics_show_pauses() -> None:
    peers = [replace(GOSSIP.peers[0], phase="paused"), *GOSSIP.peers[1:]]
    for stage, is_free in (("pausing", 0), ("paused", 1), ("resuming", 0)):
        page = await page_of(replace(GOSSIP, phase="paused", pause=PauseStatus(stage=stage), peers=peers))
        assert values(page["gossamer_paused"]) == {"": is_free}
        assert values(page["gossamer_members_paused"]) == {"": 1}
        assert values(page["gossamer_phase"])["paused"] == 1


async def test_one_byte_mode_has_probe_metrics_instead_of_merge_metrics() -> None:
    page = await page_of(ONE_BYTE)
    expected = {
        "gossamer_records_applied": 700,
        "gossamer_records_waiting": 3,
        "gossamer_records_unsent": 2,
        "gossamer_duplicate_batches": 5,
        "gossamer_logs": 3,
        "gossamer_logs_forked": 1,
        "gossamer_members_agreeing": 2,
        "gossamer_peers_ceiling": 21.5,
    }
    assert {name: values(page[name])[""] for name in expected} == expected
    assert {phase for phase, on in values(page["gossamer_phase"]).items() if on} == {"joining"}
    assert not any(name.startswith(("gossamer_merge", "gossamer_mix")) for name in page)


async def test_unknown_values_are_omitted() -> None:
    young = status_of(0, loss=None, last_merge=None)
    page = await page_of(young)
    for name in ("gossamer_loss", "gossamer_merge_height", "gossamer_merge_age_seconds"):
        assert name not in page


async def test_process_metrics_are_served() -> None:
    page = await page_of(GOSSIP)
    assert values(page["gossamer_trio_tasks"])[""] >= 1
    assert values(page["process_open_fds"])[""] > 3
    assert values(page["process_resident_memory_bytes"])[""] > 1 << 20


async def test_names_and_types_follow_conventions() -> None:
    for status in (GOSSIP, ONE_BYTE):
        for name, metric in (await page_of(status)).items():
            assert re.fullmatch(r"(gossamer|process)_[a-z_]+[a-z]", name)
            assert metric.documentation, name
            for sample in metric.samples:
                assert sample.name.endswith("_total") == (metric.type == "counter"), name


async def test_series_count_does_not_grow_with_the_swarm() -> None:
    def swarm(size: int) -> NodeStatus:
        like = GOSSIP.peers[0]
        peers = [msgspec.structs.replace(like, peer=f"12D3KooW{number:044}") for number in range(size)]
        members = [msgspec.structs.replace(CONTRIBUTIONS.members[0], peer=peer.peer) for peer in peers]
        contributions = msgspec.structs.replace(CONTRIBUTIONS, members=members)
        return msgspec.structs.replace(GOSSIP, peers=peers, contributions=contributions)

    few, many = [
        sum(len(metric.samples) for metric in (await page_of(swarm(size))).values())
        for size in (CONTRIBUTORS_MAX, 1000)
    ]
    assert few == many


async def test_special_characters_in_labels_are_escaped() -> None:
    name = 'a"b\\c\nd{e}'
    page = await page_of(msgspec.structs.replace(GOSSIP, name=name))
    assert page["gossamer_node_info"].samples[0].labels["name"] == name


async def test_page_is_cached(clock: MockClock) -> None:
    calls = 0

    def get_status() -> NodeStatus:
        nonlocal calls
        calls += 1
        return GOSSIP

    page = MetricsPage(get_status)
    for _ in range(5):
        await page.text()
    assert calls == 1
    clock.jump(PAGE_S_MAX)
    await page.text()
    assert calls == 2


async def test_event_loop_lag_is_measured(clock: MockClock) -> None:
    page = MetricsPage(lambda: GOSSIP)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(page.watch_lag)
        await trio.testing.wait_all_tasks_blocked()
        clock.jump(LAG_PROBE_S + 0.5)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    text = (await page.text()).decode()
    (lag,) = [m for m in text_string_to_metric_families(text) if m.name == "gossamer_event_loop_lag_seconds"]
    samples = {
        sample.name.rpartition("_")[2]: sample.value for sample in lag.samples if "le" not in sample.labels
    }
    assert samples["count"] == 1
    assert samples["sum"] == pytest.approx(0.5)


async def test_every_metric_of_the_dashboard_is_served() -> None:
    served = {
        sample.name
        for status in (GOSSIP, ONE_BYTE)
        for metric in (await page_of(status)).values()
        for sample in metric.samples
    }
    dashboard = json.loads(DASHBOARD.read_text())
    queries = [target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", [])]
    queries += [
        variable["definition"] for variable in dashboard["templating"]["list"] if "definition" in variable
    ]
    queried = {name for query in queries for name in METRIC.findall(query)}
    assert queried <= served
    # Conversely, every served metric is in a panel, except those listed in UNSEEN.
    unseen = {name for name in served - queried if name.startswith("gossamer_")}
    assert unseen == UNSEEN


def test_grafana_distinguishes_a_down_node_from_every_phase() -> None:
    panels = {panel["title"]: panel for panel in json.loads(DASHBOARD.read_text())["panels"]}
    query = panels["phase"]["targets"][0]["expr"]
    (names,) = panels["phase"]["fieldConfig"]["defaults"]["mappings"]
    numbers = {int(number): name["text"] for number, name in names["options"].items()}
    phases = {int(number): phase for phase, number in re.findall(r'phase="(\w+)"} \* (\d+)', query)}
    assert set(phases.values()) == set(Phase)
    assert numbers == {0: "down"} | phases
    assert 'up{instance=~"$node"} * 0' in query
    down = panels["down or with a problem"]["targets"][0]
    assert 'up{instance=~"$node"} == bool 0' in down["expr"]
    assert down["instant"], "must show the current value"


async def test_every_metric_is_documented() -> None:
    explained = set(re.findall(r"`(gossamer_\w+)`", README.read_text()))
    served = {
        sample_name(metric)
        for status in (GOSSIP, ONE_BYTE, custom_status())
        for name, metric in (await page_of(status)).items()
        if name.startswith("gossamer_") and not name.endswith("_created")
    }
    assert explained == served


def sample_name(metric: Metric) -> str:
    """Return the name used in queries. A counter's family name lacks the ``_total`` suffix."""
    return f"{metric.name}_total" if metric.type == "counter" else metric.name
