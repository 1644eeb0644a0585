"""The dashboard in a real browser: live updates, markup escaping, and bounded size in long runs."""

import re
import socket
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace
from rich.text import Text

from gossamer.cli.commands.export import _warn_of_other_weights
from gossamer.cli.views.status import status_lines
from gossamer.node.daemon.dashboard import live
from gossamer.node.daemon.dashboard.samples import GeneratedSample
from gossamer.node.daemon.dashboard.scene import MonitoredNode
from gossamer.node.daemon.monitoring.progress_log import RunSummary, export_command
from gossamer.node.history.loss_curves import POINTS_MAX
from gossamer.node.home.config import NodeConfig
from gossamer.node.result.comparison import Comparison
from gossamer.node.result.report import run_result
from tests.cli.fake_node import PEERS, custom_status, status_of
from tests.node.daemon.dashboard.canned import (
    CONTRIBUTIONS,
    CURVE,
    MARKUP,
    LearningSource,
    ScriptedSource,
    member,
    running_dashboard,
    watched,
)
from tests.node.daemon.dashboard.chromium import SECONDS_MAX, browser, window
from tests.node.result.canned import history_of
from tests.node.result.tuned_runs import spec_with

pytestmark = pytest.mark.system

A, B, C = PEERS
MANY = 2_000


@pytest.fixture(scope="module")
def chromium() -> Iterator[Any]:
    with browser() as opened:
        yield opened


def test_dead_peer_and_merge_appear_live(chromium: Any) -> None:
    fast = member(B, device="RTX 4090", version="0.8.0", tokens_per_s=4200.0)
    subject = ScriptedSource([watched(peers=[fast, member(C, relay=B)])])
    with running_dashboard(subject) as url, window(chromium, url) as page:
        assert "4,200" in page.locator("#nodes tr", has_text="RTX 4090 · v0.8.0").inner_text()
        assert page.locator("#swarm g.up").count() == 3
        assert page.locator("#swarm line.relayed").count() == 2, "one line to the relay and one from it"
        assert page.locator("#loss .merge-mark").count() == 0

        dead = member(C, state="suspect", connected=False)
        subject.nodes = [watched(peers=[member(B), dead], merges=1, problems=["alone: gossamer peers"])]
        page.wait_for_selector("#swarm g.silent")
        page.wait_for_selector("#loss .merge-mark")
        assert page.locator("#swarm line").count() == 1
        assert page.locator("#problems code").inner_text() == "gossamer peers"


def test_custom_run_shows_negative_losses_and_logged_values(chromium: Any) -> None:
    subject = ScriptedSource([MonitoredNode("Ada", "training", custom_status())])
    with running_dashboard(subject) as url, window(chromium, url) as page:
        page.wait_for_selector("#loss .point")
        heights = {float(point.get_attribute("cy")) for point in page.locator("#loss .point").all()}
        assert len(heights) == 2
        assert min(heights) > 0
        assert page.locator("#logged .number").all_inner_texts() == ["0.7500", "3.00e-5", "nan"]
        assert page.locator("#progress").is_hidden()


def test_selected_command_stays_selected_across_updates(chromium: Any) -> None:
    typed = "/home/u/my venv/bin/gossamer"
    subject = ScriptedSource([watched(peers=[], step=1, problems=[f"alone: '{typed}' peers"])])
    with running_dashboard(subject) as url, window(chromium, url) as page:
        page.locator("#problems code").click()
        assert page.evaluate("getSelection().toString()") == f"'{typed}' peers"
        subject.nodes = [watched(peers=[], step=2, problems=[f"alone: '{typed}' peers"])]
        page.wait_for_selector("#nodes .number:text-is('2')")
        assert page.evaluate("getSelection().toString()") == f"'{typed}' peers"


def test_markup_from_peers_is_shown_as_text(chromium: Any) -> None:
    hostile = member(MARKUP, last_problem=MARKUP, state=MARKUP, device=MARKUP)
    snapshot = watched(peers=[hostile], name=MARKUP, run_name=MARKUP, phase=MARKUP, problems=[MARKUP])
    with (
        running_dashboard(ScriptedSource([snapshot], GeneratedSample(MARKUP, MARKUP, 0.0))) as url,
        window(chromium, url) as page,
    ):
        page.wait_for_selector("#writes pre")
        assert page.locator("#writes pre").inner_text() == MARKUP
        assert page.locator("#run").inner_text() == MARKUP
        assert MARKUP in page.locator("#nodes").inner_text()
        assert page.locator("img, body script").count() == 0
        assert page.title().startswith(MARKUP)


def test_held_out_curve_contributions_and_time_remaining_are_shown(chromium: Any) -> None:
    hostile = replace(CONTRIBUTIONS.members[2], name=MARKUP)
    contributions = replace(CONTRIBUTIONS, members=[*CONTRIBUTIONS.members[:2], hostile])
    node = watched(
        peers=[member(B, name="Bo")],
        curve=CURVE,
        contributions=contributions,
        remaining_s=720.0,
        next_point_in_s=300.0,
    )
    with running_dashboard(ScriptedSource([node])) as url, window(chromium, url) as page:
        assert page.locator("#loss li").all_inner_texts() == ["Bo (BBBBBBBB) 2.8000", "node-1 2.7500"]
        assert {"step", "loss per byte (log scale)", "0", "50"} <= set(
            page.locator("#loss text").all_text_contents()
        )
        assert page.locator("#held-out li").all_inner_texts() == [
            "3.0000 before training",
            "latest 2.5000 at merge 9, rising",
            "best 2.0000 at merge 4",
        ]
        assert page.locator("#held-out small").inner_text().endswith("next point in about 5m")
        best, points = page.locator("#held-out circle.best"), page.locator("#held-out .point")
        assert best.get_attribute("cx") == points.nth(1).get_attribute("cx")
        cells = [text.strip() for text in page.locator("#contributions td").all_inner_texts()]
        assert cells[:4] == ["Bo (BBBBBBBB)", "6,000", "12", "60.0%"]
        assert cells[8].startswith(MARKUP)
        assert "about 12m left" in page.locator("#facts").inner_text()


def test_page_opened_late_shows_the_whole_curve(chromium: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live, "POLL_S", 0.0)
    monkeypatch.setattr(live, "IDLE_POLL_S_MAX", 0.0)
    subject = LearningSource(steps=MANY)
    monkeypatch.setattr(live.Dashboard, "_uptime_s", lambda _: float(subject.polls))
    with running_dashboard(subject) as url:
        assert subject.taken.wait(SECONDS_MAX)
        monkeypatch.setattr(live, "POLL_S", 3600.0)
        with window(chromium, url) as page:
            assert POINTS_MAX / 4 < page.locator("#loss .curve").get_attribute("d").count("L") < POINTS_MAX
            page.locator("#loss svg").hover()
            title = page.locator("#loss small").inner_text()
            assert re.fullmatch(r"at step [\d,]+", title), "the title describes the hovered point"


def test_node_appears_after_its_first_response(chromium: Any) -> None:
    subject = ScriptedSource([MonitoredNode("node-1", "starting", None)])
    with running_dashboard(subject) as url, window(chromium, url) as page:
        assert page.locator("#phase").inner_text() == "starting"
        subject.nodes = [watched(peers=[])]
        page.wait_for_selector("#loss .curve", state="attached")


def test_page_keeps_last_state_when_node_stops(chromium: Any) -> None:
    with running_dashboard(ScriptedSource()) as url:
        page = chromium.new_page()
        page.goto(url)
        page.wait_for_selector("#nodes tbody tr")
    page.wait_for_selector("#lost")
    assert "not responding" in page.locator("#lost").inner_text()
    assert page.locator("#nodes tbody tr").count() == 2
    page.close()


def test_window_over_the_limit_shows_a_notice(chromium: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live, "WINDOWS_MAX", 0)
    with running_dashboard(ScriptedSource()) as url:
        page = chromium.new_page()
        page.goto(url)
        page.wait_for_selector("#lost")
        assert "too many browsers" in page.locator("#lost").inner_text()
        monkeypatch.undo()
        page.wait_for_selector("#nodes tbody tr")
        assert not page.locator("#lost").is_visible()
        page.close()


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_page_fits_a_phone_screen(chromium: Any, scheme: str) -> None:
    phone = {"viewport": {"width": 320, "height": 740}, "color_scheme": scheme}
    snapshot = watched(name="w" * 32, run_name="r" * 48, problems=["a " * 99 + "gossamer status"], merges=3)
    status = replace(snapshot.status, curve=CURVE, contributions=CONTRIBUTIONS)
    snapshot = MonitoredNode(snapshot.name, snapshot.state, status)
    text = GeneratedSample("", "x" * 300, 0.0)
    with running_dashboard(ScriptedSource([snapshot], text)) as url, window(chromium, url, **phone) as page:
        assert page.evaluate("document.documentElement.scrollWidth") == 320
        names = page.locator("#swarm text").evaluate_all(
            "all => all.map(each => each.getBoundingClientRect())"
        )
        frame = page.locator("#swarm svg").bounding_box()
        assert all(
            frame["x"] <= each["left"] <= each["right"] <= frame["x"] + frame["width"] for each in names
        )
        ground = page.evaluate("getComputedStyle(document.body).backgroundColor")
        assert (min(map(int, re.findall(r"\d+", ground))) < 128) is (scheme == "dark")


def test_a_page_on_a_spare_port_finds_its_node_again(chromium: Any) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port, page = taken.getsockname()[1], chromium.new_page()
        with running_dashboard(ScriptedSource(), port=port) as url:
            page.goto(url)
            page.wait_for_selector("#nodes tbody tr")
        page.wait_for_selector("#lost")
        with running_dashboard(ScriptedSource([watched(run_name="again")]), port=port):
            page.wait_for_selector("#run:text-is('again')", timeout=1000 * SECONDS_MAX)
    page.close()


def test_every_line_of_the_terminal_and_every_warning_of_an_export_is_on_the_page(
    chromium: Any, log_entries: Any
) -> None:
    spec = spec_with({"measure_forgetting": True})
    worse = Comparison(before=2.0, after=2.5, standard_error=0.01, documents=40)
    losses = Comparison(
        before=3.0, after=2.75, standard_error=0.01, documents=9, also_trained=0.01, mixed=[worse]
    )
    status = status_of(
        0,
        phase="finished",
        result=run_result(spec, losses, history_of(), choice="merge 4 was chosen"),
        stop_reason="the held-out loss rose",
        curve=CURVE,
        contributions=replace(CONTRIBUTIONS, finished_without=["Bo (BBBBBBBB)"]),
        unmerged={"steps": 20, "of": 50},
        problems=["the disk is full; free some space"],
    )
    RunSummary(spec, NodeConfig(), str).finished(status, linger=False)
    summary = [text for label, text in log_entries[-1]["_rows"] if label not in ("finished", "chat")]
    warnings: list[str] = []
    better = msgspec.to_builtins({"best": CURVE.best, "latest": CURVE.points[-1]})
    answer = {"finished_without": ["Bo (BBBBBBBB)"], "better": better, "behind": status.unmerged}
    _warn_of_other_weights(SimpleNamespace(warn=warnings.append), answer, [], Path("out"), is_running=True)
    screen = [
        Text.from_markup(text).plain for label, text in status_lines(status) if label not in ("node", "run")
    ]
    assert (len(warnings), len(summary) > 8) == (3, True)

    node = MonitoredNode("Ada", "finished", status, export=export_command(spec, has_merge=False))
    with running_dashboard(ScriptedSource([node])) as url, window(chromium, url) as page:
        shown = page.locator("body").inner_text()
        figures = page.locator(".figures dd").evaluate_all(
            "all => all.map(each => getComputedStyle(each).fontSize)"
        )
        assert page.locator(".figures .worse").inner_text().endswith("2.0000 → 2.5000")
    for text in [*summary, *screen, *(each.splitlines()[0].removeprefix("warning  ") for each in warnings)]:
        assert text in shown
    assert figures == [figures[0]] * 2
