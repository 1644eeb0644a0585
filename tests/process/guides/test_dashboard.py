"""A browser follows real nodes through a language run and a restart."""

import json
from pathlib import Path

import pytest

from tests.node.daemon.dashboard.chromium import SECONDS_MAX, browser, installed, window
from tests.process.dashboard_steps import LOCAL, button, page_address, taken_dashboard_port
from tests.process.readme_steps import member, write_chats
from tests.process.swarm import WAIT_S_MAX, gossamer
from tests.training.tiny_models import CHATML, edit_json, save_model

pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]

TABS = 7


@pytest.fixture
def node(tmp_path, monkeypatch):
    installed()
    monkeypatch.chdir(tmp_path)
    save_model(tmp_path / "model", "llama", chat=CHATML)
    edit_json(tmp_path / "model" / "config.json", max_position_embeddings=256)
    node = member("ada")
    with taken_dashboard_port(node):
        yield node


def test_a_language_run_shows_what_was_learned_and_kept_also_after_a_pause_at_its_end(node):
    texts = (f"מזג האוויר ביום {number} היה <b>נעים</b> מאוד. " * 3 for number in range(300))
    Path("texts.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    run = (
        "--model",
        "model",
        "--data",
        "texts.jsonl",
        "--steps",
        "100000",
        "--context",
        "64",
        "--wait-for",
        "2",
    )
    with node.running(*run, *LOCAL), browser() as chromium, window(chromium, page_address(node)) as page:
        button(page, "Start now").click()
        page.wait_for_selector("#facts:has-text('taken here')")
        button(page, "Pause").click()
        page.wait_for_selector("#phase:text-is('paused')")
        assert gossamer("finish", "--now", "--home", "ada").returncode == 0
        page.wait_for_selector("#result .row-paused code:has-text('resume --home')")
        button(page, "Resume").click()

        page.wait_for_selector(".examples button")
        labels = page.locator(".figures dt").all_inner_texts()
        assert labels[1:] == [
            "bits per byte on general text",
            "answers that end, of 24",
            "answers in the taught language that end, of 16",
        ]
        assert (
            page.locator(".examples button").first.evaluate("each => getComputedStyle(each).direction")
            == "rtl"
        )
        page.get_by_label("beginning").fill("מזג האוויר")
        button(page, "Continue").click()
        page.wait_for_selector("#compare .stop", state="hidden")
        notes = page.locator(".answers .note").all_inner_texts()
        assert [note.partition(".")[0] for note in notes] == [
            "From the weights before training",
            "From the final weights",
        ]
        assert page.locator("main b").count() == 0


def test_many_tabs_outlive_a_restart_with_a_click_during_the_outage(node):
    def percent():
        return int(tabs[0].locator("#progress").get_attribute("aria-valuenow"))

    write_chats("chats.jsonl", range(400))
    with browser() as chromium:
        context = chromium.new_context()
        context.set_default_timeout(1000 * SECONDS_MAX)
        tabs = [context.new_page() for _ in range(TABS)]
        with node.running("--model", "model", "--data", "chats.jsonl", "--steps", "100000", *LOCAL):
            url = page_address(node)
            for tab in tabs:
                tab.goto(url)
            for tab, name in ((tabs[-1], "Pause"), (tabs[0], "Resume"), (tabs[1], "Pause")):
                button(tab, name).click()
            tabs.pop(0).close()  # It has read the events for all.
            button(tabs[-1], "Resume").click()
            tabs[0].wait_for_selector("#phase:text-is('training')")
            before = percent()
            assert gossamer("stop", "--now", "--home", "ada").stdout.strip() == "stopped"
            assert node.home.lock_holder() is None
            assert node.process.wait(WAIT_S_MAX) == 0

        tabs[0].wait_for_selector("#lost code:has-text('run --home')")
        assert button(tabs[0], "Pause").is_disabled()
        button(tabs[0], "Pause").click(force=True)

        with node.running():
            for tab in tabs:
                tab.wait_for_selector("#lost:has-text('permission') code:has-text('dashboard --home')")
            tabs[0].wait_for_selector("#phase:text-is('training')")
            assert "not responding" not in tabs[0].locator("body").inner_text()
            assert percent() >= before
            context.new_page().goto(page_address(node))
            button(tabs[0], "Finish").click()
            button(tabs[0], "Finish the run").click()
            for tab in tabs:
                tab.wait_for_selector("#result")
