"""What a new member is told, at the size of the README's pretraining run."""

import pytest
from msgspec.structs import replace

from gossamer.gossip.discovery.messages import Overview
from gossamer.node.daemon.join_costs import traffic_rows
from gossamer.node.estimates.member_needs import Footprint, MemberNeeds
from gossamer.node.estimates.traffic import Traffic
from gossamer.node.home.config import NodeConfig
from gossamer.training.spec.run_spec import RECIPE, parse_run_spec

TRAINED = 362_000_000
DAY_S = 86_400
RUN = f'name = "a"\nrecipe = {RECIPE}\ntrain.steps = 60_000\nmodel.kind = "huggingface"\n'
SCRATCH = RUN + "model.from_scratch = true"
SPEC = parse_run_spec(SCRATCH + "\nouter.shards = 4")
HALFWAY = Overview(
    state="training",
    members=2,
    step=30_000,
    remaining_s=DAY_S,
    trained=1,
    model_bytes=1,
    model_config="",
    merge_bytes=1,
    bytes_per_day=1024,
)


@pytest.mark.parametrize(
    ("spec", "trains", "download", "disk"),
    [
        (SPEC, True, 4, 86),
        (SPEC, False, 4, 84),
        (parse_run_spec(RUN + "outer.momentum = 0.0"), True, 6, 86),
    ],
)
def test_bytes_per_value(spec, trains, download, disk):
    needs = MemberNeeds.of(spec, Footprint(trained=TRAINED), 2 * TRAINED, trains=trains)
    assert (needs.download, needs.disk) == (download * TRAINED, disk * TRAINED)


def test_a_joiner_sees_the_founders_daily_traffic_and_its_limits():
    rows = dict(traffic_rows(SPEC, TRAINED, HALFWAY, NodeConfig()))
    assert rows["per day"] == str(Traffic.of(SPEC, TRAINED, 2 * DAY_S, NodeConfig()).daily)
    assert "70.4 GiB a day" in rows["uplink"]
    assert "traffic_bytes_per_month_max" in rows["limit"]
    limited = NodeConfig(download_bytes_per_day_max=5 * 10**9)
    assert "5 GB received a day" in dict(traffic_rows(SPEC, TRAINED, HALFWAY, limited))["limit"]


@pytest.mark.parametrize(
    "overview", [None, replace(HALFWAY, step=60_000), replace(HALFWAY, remaining_s=None)]
)
def test_without_the_swarms_speed_the_total_is_given(overview):
    assert "whole run" in dict(traffic_rows(SPEC, TRAINED, overview, NodeConfig()))["traffic"]


def test_keepers_finished_runs_and_other_methods_have_their_own_traffic():
    def traffic(spec=SPEC, overview=HALFWAY, **settings):
        return dict(traffic_rows(spec, TRAINED, overview, NodeConfig(**settings)))["traffic"]

    assert "of downloads a day" in traffic(train=False)
    assert "finished" in traffic(overview=replace(HALFWAY, state="finished"))
    assert "1.0 KiB a day" in traffic(parse_run_spec(RUN + "[one_byte]"))


@pytest.mark.parametrize(
    ("gb", "days", "is_slowed"), [(400, 0.2, False), (400, 7, True), (100, 90, True), (1, 7, True)]
)
def test_the_total_is_stated_and_the_plan_says_if_the_budget_slows_the_merges(gb, days, is_slowed):
    spec = replace(SPEC, schedule=replace(SPEC.schedule, traffic_bytes_max=gb * 10**9))
    traffic = Traffic.of(spec, TRAINED, days * DAY_S, NodeConfig())
    planned = dict(traffic.budget_rows())
    assert ("slowed" in planned) == is_slowed
    assert (
        (traffic.budget.used <= gb * 10**9)
        == ("downloads alone" not in planned.get("slowed", ""))
        == (gb > 1)
    )
    rows = dict(traffic_rows(spec, TRAINED, replace(HALFWAY, remaining_s=days * DAY_S / 2), NodeConfig()))
    assert rows["budget"] == planned["budget"]
    assert rows["budget"].startswith(f"{gb} GB in 30 days; a member moves up to ")
