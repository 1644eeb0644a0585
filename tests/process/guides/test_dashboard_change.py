"""A page stays open while a bad rate is decided, and while the founder's node undoes it by itself."""

import re
from pathlib import Path

import pytest
import trio

from tests.node.daemon.dashboard.chromium import SECONDS_MAX, browser
from tests.process.dashboard_steps import LOCAL, button, page_address, taken_dashboard_port
from tests.process.readme_steps import member, output, write_chats
from tests.process.swarm import gossamer, until
from tests.training.tiny_models import CHATML, save_model

pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]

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


def test_a_page_keeps_its_curve_and_its_buttons_across_a_change_and_its_repair(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_model(Path("model"), "llama", chat=CHATML)
    write_chats("chats.jsonl", range(400))
    node = member("ada")
    plan = ("--model=model", "--data=chats.jsonl", "--share-data", "--steps=20000", "--context=32")
    assert gossamer("train", "new", "run.toml", *plan, "--learning-rate=3e-3", "--home=ada").returncode == 0
    text = re.sub(r"(?m)^every_steps = \d+$", "every_steps = 10", Path("run.toml").read_text())
    Path("run.toml").write_text(re.sub(r"(?m)^warmup_steps = \d+$", "warmup_steps = 1", text))
    options = ("--run=run.toml", "--base=model", "--display-name=Ada", *LOCAL)
    with taken_dashboard_port(node), node.running(*options), browser() as chromium:
        page = chromium.new_page()
        page.set_default_timeout(1000 * SECONDS_MAX)
        page.goto(page_address(node))
        page.wait_for_selector("#held-out .legend:has-text('before training'):has-text('latest')")
        before = re.search(r"\S+ before training", page.locator("#held-out .legend").inner_text())[0]
        page.get_by_label("question").fill("file 1")
        page.evaluate(RECORD_STATES)

        status_when(node, lambda now: now.last_merge)
        done = gossamer("train", "change", "--learning-rate=1", "--yes", "--home=ada")
        assert "may ruin the model" in done.stderr
        status = status_when(node, lambda now: len(now.changes) == 2 and now.last_merge)
        assert "which made the loss diverge" in status.changes[1].what
        page.wait_for_selector("#state:has-text('undoes the change')")
        assert re.search(
            r"changed at step \d+ by Ada .*rate: 1, instead of", page.locator("#state").inner_text()
        )
        assert before in page.locator("#held-out .legend").inner_text()
        assert page.locator("#held-out .change").count() == 2
        assert page.get_by_label("question").input_value() == "file 1"
        button(page, "Pause").click()
        page.wait_for_selector("#phase:text-is('paused')")

        phases, obstacles, curves = map(set, zip(*page.evaluate("states"), strict=True))
        assert "changing the plan" in phases
        assert not phases & {"not responding", "starting"}
        assert all(each.startswith("The plan is changing") for each in obstacles - {""})
        assert curves == {1}
        assert len(output("runs", "--home=ada")["runs"]) == 1
