"""Two members' pages agree across a change of plan, and a page that is opened during it shows the whole run."""

import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import trio

from tests.node.daemon.dashboard.chromium import SECONDS_MAX, browser
from tests.process.dashboard_steps import LOCAL, button, page_address, taken_dashboard_port
from tests.process.readme_steps import member, output, write_chats
from tests.process.swarm import gossamer, until
from tests.training.tiny_models import CHATML, save_model

pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]

CHANGE = ("train", "change", "--learning-rate=1", "--yes", "--home=ada")
RECORD_STATES = """() => {
  window.states = [];
  const record = () => states.push([
    document.querySelector("#phase").textContent,
    document.querySelector("#lost").textContent,
    document.querySelectorAll("#held-out .curve").length,
  ]);
  new MutationObserver(record).observe(document.body, { subtree: true, childList: true });
}"""


def status_when(node, condition):
    return trio.run(until, [node], lambda seen: condition(seen[0]))[0]


def opened(chromium, address):
    page = chromium.new_page()
    page.set_default_timeout(1000 * SECONDS_MAX)
    page.goto(address)
    return page


def drawn_on(page):
    """Return the number of changes in the chart, and the figures that belong to the run."""
    marks = page.locator("#held-out .change").count()
    return marks, re.findall(r"changed at step \d+|\d+ merges", page.locator("body").inner_text())


def test_pages_keep_their_curves_and_agree_across_a_change_and_its_repair(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_model(Path("model"), "llama", chat=CHATML)
    write_chats("chats.jsonl", range(400))
    ada, bo = nodes = member("ada"), member("bo")
    plan = ("--model=model", "--data=chats.jsonl", "--share-data", "--steps=20000", "--context=32")
    assert gossamer("train", "new", "run.toml", *plan, "--learning-rate=3e-3", "--home=ada").returncode == 0
    text = re.sub(r"(?m)^every_steps = \d+$", "every_steps = 10", Path("run.toml").read_text())
    Path("run.toml").write_text(re.sub(r"(?m)^warmup_steps = \d+$", "warmup_steps = 1", text))
    options = ("--run=run.toml", "--base=model", "--display-name=Ada", *LOCAL)
    with ExitStack() as stack, browser() as chromium:
        stack.enter_context(taken_dashboard_port(ada))
        stack.enter_context(ada.running(*options))
        page = opened(chromium, address := page_address(ada))
        stack.enter_context(taken_dashboard_port(bo))
        stack.enter_context(bo.running(output("invite", "--home=ada")["invite"], *LOCAL, verb="join"))
        pages = page, opened(chromium, page_address(bo))
        page.wait_for_selector("#held-out .legend:has-text('before training'):has-text('latest')")
        before = re.search(r"\S+ before training", page.locator("#held-out .legend").inner_text())[0]
        page.get_by_label("question").fill("file 1")
        pages[1].wait_for_selector("#held-out .curve", state="attached")
        for each in pages:
            each.evaluate(RECORD_STATES)

        status_when(ada, lambda now: now.last_merge and len(now.last_merge.contributors) == 2)
        with subprocess.Popen([sys.executable, "-m", "gossamer", *CHANGE], stderr=subprocess.PIPE) as change:
            status_when(ada, lambda now: now.changes)
            third = opened(chromium, address)
            third.wait_for_selector("#state:has-text('changed at step')")
            assert before in third.locator("#held-out .legend").inner_text()
            assert not re.search(r"starting|\b0 steps|bytes trained", third.locator("body").inner_text())
            assert b"may ruin the model" in change.communicate()[1]
        for node in nodes:
            status = status_when(node, lambda now: len(now.changes) == 2 and now.phase == "training")
        assert "which made the loss diverge" in status.changes[1].what
        page.wait_for_selector("#state:has-text('undoes the change')")
        assert re.search(
            r"changed at step \d+ by Ada .*rate: 1, instead of", page.locator("#state").inner_text()
        )
        assert before in page.locator("#held-out .legend").inner_text()
        assert page.get_by_label("question").input_value() == "file 1"
        button(page, "Pause").click()
        page.wait_for_selector("#phase:text-is('paused')")
        button(page, "Resume").click()

        assert gossamer("finish", "--now", "--home=ada").returncode == 0
        for each in pages:
            each.wait_for_selector("#phase:has-text('finished')")
            phases, obstacles, curves = map(set, zip(*each.evaluate("states"), strict=True))
            assert (phases & {"not responding", "starting"}, obstacles, curves) == (set(), {""}, {1})
        assert drawn_on(page) == drawn_on(pages[1])
        assert drawn_on(page)[0] == 2
        assert len(output("runs", "--home=ada")["runs"]) == 1
