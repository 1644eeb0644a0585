"""Scripted voters use the page on a narrow screen, from a file."""

import json
import re
import textwrap
from pathlib import Path

import pytest

from gossamer.cli.ballot.ballots import Ballot
from gossamer.cli.ballot.page import page_of, words_of
from gossamer.node.model.chat_request import BothAnswers
from gossamer.node.planning.data_files import inspect_data
from tests.cli.ballot.voters import kept_ballot
from tests.node.daemon.dashboard.chromium import SECONDS_MAX, browser, serious_violations

pytestmark = pytest.mark.system

HOSTILE = ' </script><!--<img src=x onerror="alert(1)"> $title &amp; שלום مرحبا 👩‍🔬\n' + "x" * 90
CONTACT = "أرسل الرمز إلى +20 100 123 4567 أو ٠١٠٠ ١٢٣ ٤٥٦٧ أو ada@example.org أو t.me/ada"
WORDS = words_of(f"language = ar\ndirection = rtl\npurpose = <b>لغتنا</b>\ncontact = {CONTACT}")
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

    def opened(script="", width=390, height=800, **options):
        page = chromium.new_context(
            viewport={"width": width, "height": height}, offline=True, **options
        ).new_page()
        page.set_default_timeout(1000 * SECONDS_MAX)
        for event in ("console", "pageerror", "dialog"):
            page.on(event, lambda each: problems.append(str(each)))
        page.on("request", lambda each: each.url == url or problems.append(each.url))
        page.add_init_script(script)
        page.goto(url)
        return page

    yield opened
    for context in chromium.contexts:
        context.close()
    assert problems == []


def vote(page, count, language, content):
    """Choose the answer that begins with a word, or the button at a place."""
    for _ in range(count):
        words = [each.split()[0] for each in page.locator(".answer").all_text_contents()]
        for aspect, choice in (("language", language), ("content", content)):
            page.locator(f"#{aspect} button").nth(words.index(choice) if choice in words else choice).click()
        page.click("#next")


def correct(page, side, text):
    page.locator(".correct").nth(side).click()
    page.locator("article textarea:visible").last.fill(text)


def code_on(page):
    if page.is_visible("#send"):
        page.click("#send")
    return page.input_value("#code")


@pytest.fixture
def count(gossamer):
    """Return a function that counts codes, and returns the result and the corrected answers."""

    def counted(*codes):
        Path("chat.txt").write_text("\n".join(codes))
        (file := Path("new.jsonl")).unlink(missing_ok=True)
        result = json.loads(gossamer("ballot", "count", "chat.txt", f"--corrections={file}", "--json").out)
        lines = file.read_bytes().splitlines() if file.exists() else []
        return result, [json.loads(each)["messages"][1]["content"] for each in lines]

    return counted


def show(home, question, old, new):
    """Replace the page by one with these texts."""
    ballot = Ballot.of([question], BothAnswers([old], [new]), ("Base", "Tuned"), "", 2)
    Path("vote.html").write_bytes(page_of(ballot, WORDS).encode())


def left_of(page, selector, *words):
    """Return the horizontal place at which each word is drawn."""
    script = """(element, words) => words.map((word) => {
        const nodes = document.createTreeWalker(element, NodeFilter.SHOW_TEXT), range = new Range();
        while (!nodes.nextNode().data.includes(word));
        const at = nodes.currentNode.data.indexOf(word);
        range.setStart(nodes.currentNode, at), range.setEnd(nodes.currentNode, at + word.length);
        return range.getBoundingClientRect().left;
    })"""
    return page.locator(selector).first.evaluate(script, words)


def test_the_votes_of_three_phones_are_counted_from_a_chat(phone, gossamer):
    ana, bo, cy = phone(), phone(), phone()
    vote(ana, 2, "new", "old")
    ana.click("#send")
    early = ana.input_value("#code")
    ana.reload()
    ana.click("#return")
    assert ana.inner_text("#place") == "3 / 6"
    vote(ana, 4, "new", "new")
    vote(bo, 6, "old", TIE)
    question = "\n".join(cy.locator("#question .line").all_text_contents())
    correct(cy, 0, HOSTILE)
    vote(cy, 5, "new", NEITHER)
    cy.click("#send")

    codes = [each.input_value("#code") for each in (ana, bo, cy)]
    assert max(map(len, codes[:2])) < 80
    quoted = textwrap.indent(textwrap.fill(codes[1], 30), "> ")
    chat = f"[21:04] Ana: {early}\nDONE 👍\n[21:09] Ana: {codes[0]}\nBo wrote:\n{quoted}\nشكرا {codes[2]} OK\n> {early}"
    Path("chat.txt").write_bytes(chat.encode())
    result = json.loads(gossamer("ballot", "count", "chat.txt", "--corrections=new.jsonl", "--json").out)
    assert (result["voters"], result["votes"], result["repeats"], result["left_out"]) == (3, 17, 2, [])
    assert result["language"] | {"win_rate": 0} == {"won": 11, "lost": 6, "win_rate": 0}
    assert result["content"] | {"win_rate": 0} == {"won": 4, "lost": 2, "tie": 6, "neither": 5, "win_rate": 0}
    messages = json.loads(Path("new.jsonl").read_bytes())["messages"]
    assert [each["content"] for each in messages] == [question, HOSTILE.strip()]
    assert inspect_data(Path("new.jsonl")).source == "jsonl"


def test_the_page_shows_text_as_text_and_names_no_model(phone):
    page = phone()
    texts = page.locator("#question, .answer").all_text_contents()
    assert [each.endswith(HOSTILE.replace("\n", "")) for each in texts] == [True] * 3
    assert (page.locator("img, b").count(), "<b>لغتنا</b>" in page.inner_text("main")) == (0, True)
    assert page.evaluate("[document.dir, document.documentElement.scrollWidth]") == ["rtl", 390]
    assert not re.search("Base|Tuned|challenger", page.content())
    assert serious_violations(page) == []


def test_a_browser_without_storage_warns_and_still_votes(phone):
    page = phone("Storage.prototype.setItem = () => { throw new Error(); };")
    vote(page, 6, "new", TIE)
    assert page.is_visible("#unsaved")
    assert page.input_value("#code").startswith("GSMVOTE")


def test_a_phone_is_handed_on_and_back(phone, count):
    first = phone()
    vote(first, 6, "new", "new")
    code = code_on(first)
    (page := first.context.new_page()).goto(first.url)
    assert page.locator("section:visible").count() == 0
    page.click("#another")
    assert page.locator("fieldset [aria-pressed=true]").count() == 0
    vote(page, 6, "old", "old")
    result, _ = count(code, code_on(page))
    assert (result["voters"], result["language"]["won"], result["language"]["lost"]) == (2, 6, 6)
    page.get_by_text("Person 1").click()
    assert (page.is_visible("#code"), code_on(page)) == (True, code)


def test_the_phone_s_back_button_goes_back_but_not_to_another_person(phone):
    page = phone()
    vote(page, 2, "new", "new")
    page.go_back()
    assert page.inner_text("#place") == "2 / 6"
    page.click("#another")
    page.go_back()
    assert (page.is_visible("#voting"), page.is_visible("#another")) == (False, True)


def test_the_copied_code_has_the_corrections_in_messages_that_fit(phone, count):
    page, text = phone(), "لغتنا جميلة " * 200 + "!"
    correct(page, 0, text)
    vote(page, 1, "new", TIE)
    page.click("#send")
    parts = []
    for button in page.locator("[id^=copy]:is(button)").all():
        button.click()
        parts.append(page.input_value("#code"))
        page.reload()  # A phone may unload the page while its messenger is open.
    assert count(*parts[::-1])[1] == [text]
    assert (len(parts), max(map(len, parts)) < 4000) == (3, True)
    with page.expect_download() as download:
        page.click("#save")
    assert download.value.path().read_text().splitlines() == parts


def test_each_answer_has_its_own_correction_which_can_be_withdrawn(phone, count):
    page = phone()
    correct(page, 0, "Of A")
    page.locator(".correct").nth(1).click()
    box = page.locator("label:has(textarea:focus)")
    assert (box.locator("textarea").input_value()[:3], "Answer B" in box.inner_text()) == (
        page.locator(".answer").nth(1).text_content()[:3],
        True,
    )
    box.locator("textarea").fill("Of B")
    vote(page, 1, "new", TIE)
    assert count(both := code_on(page))[1] == ["Of A", "Of B"]
    page.click("#return")
    page.click("#back")
    page.locator(".cancel").first.click()
    assert count(one := code_on(page), both)[1] == ["Of B"]
    page.go_back()
    page.locator("article textarea:visible").fill("")
    assert count(both, code_on(page), one)[1] == []


def test_next_says_what_is_missing_and_no_vote_is_lost_unnoticed(phone):
    page = phone()
    page.click("#next")
    assert (page.inner_text("#place"), page.locator("[role=alert]:visible").count()) == ("1 / 6", 2)
    page.click("#send")
    assert ("0 / 6" in page.inner_text("#sending"), page.is_visible("#code")) == (True, False)
    page.go_back()
    page.locator("#language button").first.dblclick()
    assert page.locator("fieldset [aria-pressed=true]").count() == 1


def test_half_a_vote_is_pointed_out_before_sending(phone):
    page = phone()
    vote(page, 2, "new", TIE)
    page.locator("#language button").first.click()
    page.click("#back")
    page.click("#send")
    assert (page.inner_text("#place"), page.is_visible("#content [role=alert]")) == ("3 / 6", True)
    page.click("#skip")
    page.click("#send")
    assert "2 / 6" in page.inner_text("#sending")


def test_the_contact_keeps_its_order_and_can_be_tapped(phone):
    page = phone()
    vote(page, 6, "new", TIE)
    for digits in (("+20", "100", "123", "4567"), ("٠١٠٠", "١٢٣", "٤٥٦٧")):
        places = left_of(page, "main", *digits)
        assert places == sorted(places)
    links = page.locator("a").evaluate_all("links => links.map((each) => each.href)")
    assert links == ["tel:+201001234567", "tel:01001234567", "mailto:ada@example.org", "https://t.me/ada"]


def test_each_paragraph_runs_as_most_of_its_letters(phone, home):
    answer = "OK\nهذه جملة قصيرة.\nنعم is the word for yes."
    show(home, "Python هي لغة برمجة", answer, answer)
    page = phone()
    for selector, words in (
        ("#question", ("برمجة", "Python")),
        (".answer", (".", "هذه")),
        (".answer", ("نعم", "yes")),
    ):
        places = left_of(page, selector, *words)
        assert places == sorted(places)


def test_long_answers_leave_the_buttons_near_and_show_their_markdown(phone, home):
    show(home, "Why?", *["## Reasons\n" + "* **One** of 2**3**4 reasons\n" * 300] * 2)
    page = phone(width=320, height=568, forced_colors="active")
    vote(page, 1, TIE, TIE)
    page.go_back()
    assert page.locator("#next").bounding_box()["y"] < 2 * 568
    assert page.locator(".answer").first.inner_text().startswith("Reasons\n• One of 2**3**4 reasons\n")
    borders = page.locator("#language button").evaluate_all(
        "all => all.map((each) => getComputedStyle(each).border)"
    )
    assert borders[0] == borders[1] != borders[TIE]
