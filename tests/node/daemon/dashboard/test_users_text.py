"""What the dashboard shows of users' text, on a phone, and near the end of a run. These need a browser."""

from types import SimpleNamespace

import pytest

from gossamer.cli.views.advice import CommandTarget
from gossamer.node.daemon.dashboard.local_node import LocalNodeSource
from gossamer.node.daemon.dashboard.scene import MonitoredNode
from gossamer.node.daemon.monitoring.activity import ACTIVITY
from gossamer.node.home.disk import LocalDisk
from gossamer.node.result.comparison import Comparison
from gossamer.node.result.report import run_result
from gossamer.node.status import FinishVotes, NoticeStatus, StewardStatus
from gossamer.training.privacy.spent import PrivacySpent
from tests.cli.fake_node import PEERS, status_of
from tests.node.daemon.dashboard.canned import ScriptedSource, member, running_dashboard, watched
from tests.node.daemon.dashboard.chromium import browser, window
from tests.node.result.canned import history_of
from tests.node.result.tuned_runs import spec_with

pytestmark = pytest.mark.system

B = PEERS[1]
ADAPT = CommandTarget(home="h").adapt
LEFT_EDGE = """(row, word) => {
  const walker = document.createTreeWalker(row, NodeFilter.SHOW_TEXT);
  while (walker.nextNode() && !walker.currentNode.data.includes(word));
  const [range, at] = [new Range(), walker.currentNode.data.indexOf(word)];
  range.setStart(walker.currentNode, at);
  range.setEnd(walker.currentNode, at + word.length);
  return range.getBoundingClientRect().left;
}"""


@pytest.fixture(scope="module")
def chromium():
    with browser() as opened:
        yield opened


def noticed(text, age_s=5.0, **changes):
    return watched(
        peers=[member(B, name="Bo")], notice=NoticeStatus(peer=B, text=text, age_s=age_s), **changes
    )


def test_a_notice_that_names_a_command_stays_text(chromium):
    text, spent = (
        "Please run gossamer update before  Friday",
        PrivacySpent(epsilon=1.0, epsilon_max=8.0, delta=1e-5, steps=3, is_exhausted=False),
    )
    subject = ScriptedSource([noticed(text, privacy=spent)])
    with running_dashboard(subject, adapt_commands=ADAPT) as url, window(chromium, url) as page:
        assert page.locator(".row-notice dd").inner_text() == f"Bo (BBBBBBBB): {text} (5s ago)"
        assert page.locator(".row-notice code").count() == 0
        assert page.locator(".row-train code").text_content().endswith("gossamer eval --home h")


def test_a_name_that_spells_a_command_stays_text(chromium):
    stewards = StewardStatus(peers=[B])
    subject = ScriptedSource([watched(peers=[member(B, name="gossamer stop")], stewards=stewards)])
    with running_dashboard(subject, adapt_commands=ADAPT) as url, window(chromium, url) as page:
        row = page.locator(".row-stewards dd")
        assert row.inner_text().split()[:3] == ["gossamer", "stop", "(BBBBBBBB)"]
        assert row.locator("code").count() == 0


def test_a_notice_keeps_its_joiners_and_its_direction(chromium):
    first, last = "می\u200cخواهیم", "کنیم"
    with (
        running_dashboard(ScriptedSource([noticed(f"{first} GPU {last}")])) as url,
        window(chromium, url) as page,
    ):
        row = page.locator(".row-notice dd")
        assert first in row.inner_text()
        assert row.evaluate(LEFT_EDGE, first) > row.evaluate(LEFT_EDGE, "GPU") > row.evaluate(LEFT_EDGE, last)


def test_a_notice_stays_selected_while_it_ages(chromium):
    subject = ScriptedSource([noticed("Welcome")])
    with running_dashboard(subject) as url, window(chromium, url) as page:
        page.evaluate("find('Welcome')")
        subject.nodes = [noticed("Welcome", age_s=9.0)]
        page.wait_for_selector(".row-notice:has-text('9s ago')")
        assert page.evaluate("getSelection().toString()") == "Welcome"


def test_a_phone_shows_the_members_machines(chromium):
    subject = ScriptedSource(
        [watched(peers=[member(B, device="RTX 4090", version="0.8.0", tokens_per_s=4200.0)])]
    )
    with (
        running_dashboard(subject) as url,
        window(chromium, url, viewport={"width": 390, "height": 800}) as page,
    ):
        shown = page.locator("#nodes").inner_text()
        assert all(each in shown for each in ("RTX 4090", "v0.8.0", "4,200", "CPU")), shown
        assert page.evaluate("document.documentElement.scrollWidth") <= 390


def test_a_phone_keeps_numbers_apart_and_shows_past_values_to_a_finger_and_to_keys(chromium):
    with (
        running_dashboard(ScriptedSource([watched(step=12345)])) as url,
        window(chromium, url, viewport={"width": 320, "height": 568}, has_touch=True) as page,
    ):
        steps, loss = (page.locator("#nodes td.number").nth(at) for at in (0, 1))
        gap = "each => parseFloat(getComputedStyle(each).paddingLeft) + parseFloat(getComputedStyle(each).paddingRight)"
        assert min(steps.evaluate(gap), loss.evaluate(gap)) >= 14
        page.wait_for_selector("#loss .curve", state="attached")
        page.tap("#loss svg")
        assert (tapped := page.inner_text("#loss small")).startswith("at step")
        page.press("#loss svg", "ArrowLeft")
        assert page.inner_text("#loss small") not in (tapped, "of each member")
        assert page.evaluate("document.documentElement.scrollWidth") <= 320


def test_a_finished_run_says_who_asked_and_needs_no_resuming(chromium):
    votes = FinishVotes(votes=1, votes_needed=1, asked_by=[B])
    subject = ScriptedSource(
        [watched(state="finished", peers=[member(B, name="Bo")], phase="finished", finish=votes)]
    )
    with running_dashboard(subject) as url:
        (page := chromium.new_page()).goto(url)
        assert page.inner_text(".row-finish dd") == "asked for by Bo (BBBBBBBB)"
    page.wait_for_selector("#lost")
    assert (page.inner_text("#phase"), "resume" in page.inner_text("#lost")) == ("finished", False)
    page.close()


def test_no_time_or_speed_is_shown_that_no_longer_holds(chromium):
    ending = FinishVotes(votes=1, votes_needed=1, ends_in_s=116.0)
    subject = ScriptedSource([watched(remaining_s=170.0, finish=ending)])
    with running_dashboard(subject) as url, window(chromium, url) as page:
        assert "2m50s" not in page.locator("#facts").inner_text()
        peers = [member(B, tokens_per_s=163.0)]
        subject.nodes = [watched(state="measuring", measuring=True, remaining_s=70.0, peers=peers)]
        page.wait_for_selector(".row-pending")
        assert "left" not in page.locator("#facts").inner_text()
        assert "163" not in page.locator("#nodes").inner_text()


def test_a_measurement_shows_its_progress(chromium, monkeypatch, tmp_path):
    async def status(_):
        return status_of(0, phase="merging", measuring=True)

    monkeypatch.setattr(ACTIVITY, "of_trainer", "read 2,048 tokens")
    startup = SimpleNamespace(handlers={"status": status}, history=None, spec=None)
    with (
        running_dashboard(LocalNodeSource(startup, LocalDisk(tmp_path), str)) as url,
        window(chromium, url) as page,
    ):
        assert "read 2,048 tokens" in page.locator("#phase").inner_text()


def test_a_node_that_was_stopped_while_measuring_says_how_to_get_a_verdict(chromium):
    result = run_result(spec_with({}), Comparison(before=3.0, after=None), history_of())
    stopped = MonitoredNode("Ada", "finished", status_of(0, phase="finished", result=result), is_stored=True)
    with running_dashboard(ScriptedSource([stopped])) as url, window(chromium, url) as page:
        assert "no verdict" in page.locator("#result").inner_text()
        assert page.locator(".row-next code").all_inner_texts() == ["gossamer run"]
