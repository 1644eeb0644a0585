"""Three scripted voters use the page on a narrow screen, from a file."""

import json
import re
import textwrap
from pathlib import Path

import pytest

from gossamer.cli.ballot.page import page_of, words_of
from gossamer.node.planning.data_files import inspect_data
from tests.cli.ballot.voters import kept_ballot
from tests.node.daemon.dashboard.chromium import SECONDS_MAX, browser, serious_violations

pytestmark = pytest.mark.system

HOSTILE = ' </script><!--<img src=x onerror="alert(1)"> $title &amp; שלום مرحبا 👩‍🔬\n' + "x" * 90
WORDS = words_of("language = ar\ndirection = rtl\npurpose = <b>لغتنا</b>")
TIE, NEITHER = 2, 3


@pytest.fixture(scope="module")
def chromium():
    with browser() as opened:
        yield opened


@pytest.fixture
def ballot(home):
    ballot = kept_ballot(home, 6, text=HOSTILE)
    Path("vote.html").write_bytes(page_of(ballot, WORDS).encode())
    return ballot


@pytest.fixture
def phone(chromium, ballot):
    """Return a function that opens the page for a new voter. Any error or other request fails the test."""
    url, problems = Path("vote.html").absolute().as_uri(), []

    def opened(script=""):
        page = chromium.new_page(viewport={"width": 390, "height": 800}, offline=True)
        page.set_default_timeout(1000 * SECONDS_MAX)
        for event in ("console", "pageerror", "dialog"):
            page.on(event, lambda each: problems.append(str(each)))
        page.on("request", lambda each: each.url == url or problems.append(each.url))
        page.add_init_script(script)
        page.goto(url)
        return page

    yield opened
    assert problems == []


def vote(page, count, language, content):
    """Choose the answer that begins with a word, or the button at a place."""
    for _ in range(count):
        words = [each.split()[0] for each in page.locator(".answer").all_text_contents()]
        for aspect, choice in (("language", language), ("content", content)):
            page.locator(f"#{aspect} button").nth(words.index(choice) if choice in words else choice).click()
        page.click("#next")


def test_the_votes_of_three_phones_are_counted_from_a_chat(phone, gossamer):
    ana, bo, cy = phone(), phone(), phone()
    vote(ana, 2, "new", "old")
    ana.click("#send")
    early = ana.input_value("#code")
    ana.reload()
    assert ana.inner_text("#place") == "3 / 6"
    vote(ana, 4, "new", "new")
    vote(bo, 6, "old", TIE)
    question = cy.text_content("#question")
    cy.locator(".correct").first.click()
    cy.fill("#correction", HOSTILE)
    vote(cy, 5, "new", NEITHER)
    cy.click("#send")
    with cy.expect_download() as download:
        cy.click("#save")
    download.value.save_as("files/cy.txt")

    codes = [each.input_value("#code") for each in (ana, bo, cy)]
    assert max(map(len, codes)) < 80
    quoted = textwrap.indent(textwrap.fill(codes[1], 30), "> ")
    chat = f"[21:04] Ana: {early}\nDONE 👍\n[21:09] Ana: {codes[0]}\nBo wrote:\n{quoted}\nشكرا {codes[2]} OK\n> {early}"
    Path("chat.txt").write_bytes(chat.encode())
    result = json.loads(
        gossamer("ballot", "count", "chat.txt", "files", "--corrections=new.jsonl", "--json").out
    )
    assert (result["voters"], result["votes"], result["repeats"], result["left_out"]) == (3, 17, 3, [])
    assert result["language"] | {"win_rate": 0} == {"won": 11, "lost": 6, "win_rate": 0}
    assert result["content"] | {"win_rate": 0} == {"won": 4, "lost": 2, "tie": 6, "neither": 5, "win_rate": 0}
    messages = json.loads(Path("new.jsonl").read_bytes())["messages"]
    assert [each["content"] for each in messages] == [question, HOSTILE.strip()]
    assert inspect_data(Path("new.jsonl")).source == "jsonl"


def test_the_page_shows_text_as_text_and_names_no_model(phone):
    page = phone()
    texts = page.locator("#question, .answer").all_text_contents()
    assert [each.endswith(HOSTILE) for each in texts] == [True] * 3
    assert (page.locator("img, b").count(), "<b>لغتنا</b>" in page.inner_text("main")) == (0, True)
    assert page.evaluate("[document.dir, document.documentElement.scrollWidth]") == ["rtl", 390]
    assert not re.search("Base|Tuned|challenger", page.content())
    assert serious_violations(page) == []


def test_a_browser_without_storage_warns_and_still_votes(phone):
    page = phone("Storage.prototype.setItem = () => { throw new Error(); };")
    vote(page, 6, "new", TIE)
    assert page.is_visible("#unsaved")
    assert page.input_value("#code").startswith("GSMVOTE")
