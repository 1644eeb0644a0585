"""One tab follows a private run through a pause, a restart and its end, and then another run in the same home.

At every stage, the page must show only what is true at that moment.
"""

import contextlib
import re
from pathlib import Path

import pytest
import trio

from tests.node.daemon.dashboard.chromium import SECONDS_MAX, browser, installed
from tests.process.dashboard_steps import LOCAL, button, page_address, printed_url, taken_dashboard_port
from tests.process.readme_steps import member, output, write_chats
from tests.process.single_node import running
from tests.process.swarm import WAIT_S_MAX, gossamer
from tests.training.tiny_models import CHATML, save_model

pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]

RUN = ("--model", "model", "--steps", "2000", "--context", "32", *LOCAL)
RECORD_STATES = """() => {
  const text = (selector) => document.querySelector(selector)?.textContent ?? "";
  window.states = [];
  const record = () => states.push([text("#phase"), text("#result .row-result dd")]);
  new MutationObserver(record).observe(document.body, { subtree: true, childList: true });
}"""
CHECKS = (
    "finishing during a pause says first that it cannot decay",
    "another run starts with an empty comparison",
    "a result is final once it is shown",
    "every page shows a request to finish, until the run has ended",
    "the page of a stopped run moves on to the node",
    "the error of a pause goes with the pause",
    "the spent budget never falls",
    "private records appear only on request",
    "a restart changes no size",
    "a stopped run still says that it ended early",
)
CANNOT_DECAY, EMPTY, FINAL, REQUEST, MOVES_ON, ERROR_GOES, BUDGET, ON_REQUEST, SIZE, EARLY = CHECKS


class Visit:
    """Keeps the outcome of each check, so that one failure does not hide the others."""

    def __init__(self, context):
        self.context, self.page, self.node = context, context.new_page(), member("ada")
        self.outcomes = {}

    @contextlib.contextmanager
    def checking(self, name):
        try:
            yield
        except (AssertionError, installed()[0].Error) as error:
            self.outcomes[name] = error
        self.outcomes.setdefault(name, None)

    def text(self, selector):
        return self.page.locator(selector).inner_text()

    def spent(self):
        return float(re.search(r"epsilon (\S+) of 8 spent", self.text("#state .row-budget"))[1])

    def stop(self):
        assert gossamer("stop", "--home", "ada").returncode == 0
        assert self.node.process.wait(WAIT_S_MAX) == 0

    def pause(self):
        page = self.page
        page.goto(page_address(self.node))
        page.wait_for_selector("#facts:has-text('taken here')")
        button(page, "Pause").click()
        page.wait_for_selector("#phase:text-is('paused')")
        with self.checking(CANNOT_DECAY):
            button(page, "Finish").click()
            assert "cannot decay" in self.text("#finish")
            assert "cannot decay" in gossamer("finish", "--home", "ada").stderr
        button(page, "Cancel").click()
        self.spent_before, self.size = (
            self.spent(),
            re.search(r"[\d, of]+ parameters", self.text("#facts"))[0],
        )

    def return_from_pause(self):
        page = self.page
        page.wait_for_selector("#phase:text-is('paused')")
        with self.checking(SIZE):
            assert self.size in self.text("#facts")
        page.get_by_label("question").fill("file 1")
        page.keyboard.press("Enter")
        page.wait_for_selector("#compare code:has-text('gossamer resume')")
        button(page, "Resume").click()
        page.wait_for_selector("#phase:text-is('training')")
        with self.checking(ERROR_GOES):
            assert "resume" not in self.text("#compare")
        with self.checking(BUDGET):
            assert self.spent() >= self.spent_before > 0

    def finish(self):
        page = self.page
        button(page, "Finish").click()
        output("finish", "--in", "1h", "--home", "ada")
        with self.checking(REQUEST), self.context.new_page() as later:
            later.goto(page.url)
            later.wait_for_selector("#state:has-text('the run ends within')")
        page.evaluate(RECORD_STATES)
        button(page, "Finish the run").click()
        button(page, "Show held-out records").wait_for()
        with self.checking(REQUEST):
            assert "the run ends" not in self.text("main")
        with self.checking(FINAL):
            states, result = page.evaluate("states"), self.text("#result .row-result dd")
            assert {shown for phase, shown in states if shown or phase == "finished"} == {result}

    def reveal(self):
        page = self.page
        with self.checking(ON_REQUEST):
            assert page.locator("#loss").is_hidden()
            assert page.locator(".examples button").count() == 0
            assert page.locator(".answer").all_text_contents() == ["", ""]
        page.get_by_label("question").fill("")
        button(page, "Show held-out records").click()
        page.wait_for_selector(".remark:has-text('in your data: line')")

    def start_another(self):
        self.page.wait_for_selector("#run:text-is('second')")
        with self.checking(EMPTY):
            assert not re.search(r"(file|line) \d", self.page.content())
            assert self.page.get_by_label("question").input_value() == ""

    def serve(self, log):
        return running(["-m", "gossamer", "dashboard", "--serve", "--home", "ada"], log)

    def run(self):
        page, node = self.page, self.node
        with node.running(*RUN, "--data", "chats.jsonl", "--epsilon", "8"):
            self.pause()
            self.stop()
        with self.serve(log := Path("stopped.log")):
            page.goto(trio.run(printed_url, log))
            page.wait_for_selector("#facts:has-text('the node is stopped')")
            with node.running():
                with self.checking(MOVES_ON):
                    page.wait_for_selector("#controls [data-action=resume][aria-disabled=false]")
                if self.outcomes[MOVES_ON]:
                    page.goto(page_address(node))
                self.return_from_pause()
                self.finish()
                self.reveal()
                self.stop()
        with self.serve(log := Path("finished.log")), self.context.new_page() as stored:
            stored.goto(trio.run(printed_url, log))
            stored.wait_for_selector("#result .row-result")
            with self.checking(EARLY):
                assert "asked to finish it" in stored.locator("#result").inner_text()
                assert "asked to finish it" in " ".join(gossamer("status", "--home", "ada").stderr.split())
        with node.running(*RUN, "--data", "other.jsonl", "--name", "second", "--wait-for", "2"):
            self.start_another()


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    with browser() as chromium, contextlib.chdir(tmp_path_factory.mktemp("states")):
        save_model(Path("model"), "llama", chat=CHATML)
        write_chats("chats.jsonl", range(400))
        write_chats("other.jsonl", range(1000, 1100))
        context = chromium.new_context()
        context.set_default_timeout(1000 * SECONDS_MAX)
        visit = Visit(context)
        with taken_dashboard_port(visit.node):
            visit.run()
    return visit.outcomes


@pytest.mark.parametrize("check", CHECKS)
def test_the_page_shows_the_present_state(outcomes, check):
    if error := outcomes[check]:
        raise error
