"""The dashboard's buttons, chat and examples work for the node's user, and for no other site or user."""

import os
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace
from urllib.parse import urlsplit
from urllib.request import urlopen

import pytest
import trio
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import Finish, Pause, Resume, Start
from gossamer.node.daemon.dashboard.access import is_from_own_user
from gossamer.node.daemon.dashboard.local_node import LocalNodeSource, actions_offered
from gossamer.node.daemon.dashboard.side_by_side import QUESTION_CHARS_MAX
from gossamer.node.daemon.monitoring.http_server import BODY_BYTES_MAX, Endpoints
from gossamer.node.history.run_history import RunHistory
from gossamer.node.home.disk import LocalDisk
from gossamer.node.result.comparison import Comparison
from gossamer.node.result.examples import EXAMPLES_FILE, Example
from gossamer.node.result.report import run_result
from gossamer.node.status import FinishVotes, PaceStatus, PauseStatus, WaitStatus
from gossamer.training.spec.run_spec import parse_run_spec
from tests.cli.fake_node import PEERS, RECORDS, custom_status, status_of
from tests.node.daemon.dashboard.canned import (
    CONTRIBUTIONS,
    CURVE,
    MARKUP,
    EchoModel,
    member,
    running_dashboard,
)
from tests.node.daemon.dashboard.chromium import SECONDS_MAX, browser, serious_violations, window

INVITE = "gossamer:join/1/abc?key=<b>secret</b>"
SPEC = parse_run_spec(
    'name = "notes"\ninit = "shared"\nmodel = {kind = "huggingface", name = "a/b"}\ndata.source = "jsonl"'
)
RESULT = run_result(SPEC, Comparison(before=4.5, after=2e-7), RunHistory())
EXAMPLE = Example(
    **{field: f"confidential {field} {MARKUP}" for field in ("question", "expected", "before", "after")}
)
PACE = PaceStatus(interval_steps=9, interval_s=1, own_interval_s=1, own_limit="steps", is_slow=False)
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="reads Linux's table of sockets")


class Node:
    """The handlers behind a dashboard, which record the requests of its buttons."""

    def __init__(self):
        self.requests, self.status, self.refusal = (
            [],
            status_of(0, model="acme/small with LoRA", chats=True),
            None,
        )

    async def get_status(self, _):
        return self.status

    async def sample(self, _):
        return {"text": "a sample", "cpu_s": 0.0}

    async def pause(self, request):
        if self.refusal:
            raise self.refusal
        self.requests.append(request)
        self.status = status_of(
            0, phase="paused", pause=PauseStatus(stage="paused", resumes_in_s=request.for_s)
        )

    async def resume(self, request):
        self.requests.append(request)
        self.status = status_of(0, pace=PACE)

    async def start(self, request):
        self.requests.append(request)
        self.status = status_of(0)

    async def finish(self, request):
        self.requests.append(request)
        self.status = replace(self.status, finish=FinishVotes(votes=1, votes_needed=2))
        return self.status.finish

    async def invite(self, request):
        self.requests.append(request)
        return {
            "invite": INVITE,
            "secret": True,
            "expires_unix_s": 1_900_000_000,
            "audience": "local-network",
        }


@pytest.fixture
def node(tmp_path):
    node = Node()
    handlers = {"status": node.get_status, "pause": node.pause, "resume": node.resume, "invite": node.invite}
    handlers |= {"start": node.start, "finish": node.finish, "chat": EchoModel().chat, "sample": node.sample}
    trio.run(EXAMPLES_FILE.write, LocalDisk(tmp_path), [EXAMPLE])
    startup = SimpleNamespace(handlers=handlers, history=None, spec=SPEC)

    def adapt(text):
        return text.replace("gossamer stop", "gossamer stop --home h")

    source = LocalNodeSource(startup, LocalDisk(tmp_path), adapt)
    with running_dashboard(source, source.actions, adapt_commands=adapt) as node.url:
        node.plain_url, _, node.token = node.url.partition("#token=")
        node.port = urlsplit(node.url).port
        yield node


def request(node, action, method="POST", body=None, **changes):
    headers = {"Origin": f"http://127.0.0.1:{node.port}", "Authorization": f"Bearer {node.token}"} | changes
    connection = HTTPConnection("127.0.0.1", node.port, timeout=SECONDS_MAX)
    try:
        path = urlsplit(node.url).path + action
        connection.request(method, path, body, headers={name: text for name, text in headers.items() if text})
        reply = connection.getresponse()
        return reply.status, reply.read().decode()
    finally:
        connection.close()


@pytest.mark.parametrize("action", ["pause", "resume", "invite", "start", "finish", "finish-now"])
def test_an_action_needs_a_post_from_the_page_with_its_token(node, action):
    assert request(node, action, "GET")[0] == 405
    assert request(node, action, "OPTIONS")[0] == 405
    for changes in (
        {"Authorization": ""},
        {"Authorization": "Bearer "},
        {"Authorization": "Bearer " + "0" * 32},
        {"Origin": f"http://127.0.0.1:{node.port + 1}"},
        {"Origin": "null"},
        {"Host": "rebound.example.org", "Origin": "http://rebound.example.org"},
    ):
        assert request(node, action, **changes)[0] == 403
    assert node.requests == []
    assert request(node, action)[0] == 200
    assert len(node.requests) == 1


@pytest.mark.parametrize("action", ["chat", "sample", "chat-examples"])
def test_answers_and_examples_need_the_token(node, action):
    assert request(node, action, "GET")[0] == 405
    assert request(node, action, Authorization="")[0] == request(node, action, Origin="null")[0] == 403
    assert "confidential" in request(node, action, body="confidential")[1]


def test_a_large_body_is_refused(node):
    assert request(node, "chat", body=bytes(BODY_BYTES_MAX + 1))[0] == 413


def test_a_refusal_names_a_command_for_this_home(node):
    node.refusal = GossamerError("it cannot be paused", fix="instead: gossamer stop")
    assert request(node, "pause") == (409, "it cannot be paused; instead: gossamer stop --home h\n")


@on_linux
@pytest.mark.skipif(not hasattr(os, "geteuid") or os.geteuid(), reason="needs root to act as another user")
def test_another_user_who_has_seen_the_token_is_refused(node):
    lines = [
        f"POST {urlsplit(node.url).path}invite HTTP/1.1",
        "Host: localhost",
        f"Authorization: Bearer {node.token}",
    ]
    script = f"exec 3<>/dev/tcp/127.0.0.1/{node.port}; cat >&3; cat <&3"
    message = "\r\n".join([*lines, "", ""]).encode()

    def answer_to(user):
        return subprocess.run(
            ["bash", "-c", script],
            input=message,
            user=user,
            cwd="/",
            capture_output=True,
            timeout=SECONDS_MAX,
            check=True,
        ).stdout.decode()

    assert "does not run as the node's user" in answer_to(65534)
    assert node.requests == []
    assert INVITE in answer_to(0)


@on_linux
def test_a_closed_connection_has_no_user():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
    ):
        endpoints = Endpoints(client.getsockname(), server.getsockname())
        assert is_from_own_user(endpoints)
        client.close()
        assert not is_from_own_user(endpoints)


def test_only_a_node_with_a_trainer_offers_to_pause():
    assert "pause" in actions_offered(status_of(0))
    starting, rendezvous = status_of(0, doing="loading the model"), status_of(0, phase="rendezvous")
    for status in (
        starting,
        rendezvous,
        status_of(0, phase="finished"),
        custom_status(),
        status_of(0, records=RECORDS),
    ):
        assert {*actions_offered(status)} - {"finish", "finish-now"} == {"invite"}
    assert actions_offered(status_of(0, phase="stopping")) == []


@pytest.fixture(scope="module")
def chromium():
    with browser() as opened:
        yield opened


def button(page, name):
    return page.get_by_role("button", name=name, exact=True)


@pytest.mark.system
def test_the_buttons_pause_resume_and_invite(chromium, node):
    with window(chromium, node.url, permissions=["clipboard-read", "clipboard-write"]) as page:
        assert page.url == node.plain_url
        assert "acme/small with LoRA" in page.locator("#facts").inner_text()
        button(page, "Pause for an hour").click()
        page.wait_for_selector("#state:has-text('the device is free for another 1h')")
        assert button(page, "Pause").is_hidden()
        page.reload()
        button(page, "Resume").click()
        button(page, "Pause").click()
        page.wait_for_selector("#state:has-text('until you resume')")
        assert node.requests == [Pause(for_s=3600), Resume(), Pause()]

        assert "secret" not in page.content()
        button(page, "Invite").click()
        button(page, "Copy").click()
        button(page, "Copied").wait_for()
        assert page.evaluate("navigator.clipboard.readText()") == f'gossamer join "{INVITE}"'
        assert "private channel" in page.locator("#invite .note").inner_text()
        assert "only within this local network" in page.locator("#invite .note").inner_text()
        button(page, "Close").click()
        page.wait_for_selector("#invite .command:empty", state="attached")


@pytest.mark.system
def test_a_page_without_a_valid_token_says_how_to_get_one(chromium, node):
    page = chromium.new_page()
    page.set_default_timeout(1000 * SECONDS_MAX)
    for url in (node.plain_url, f"{node.plain_url}#token=old"):
        page.goto(url)
        page.wait_for_selector("#lost:has-text('permission') code:text-is('gossamer dashboard')")
        assert button(page, "Invite").is_disabled()
        button(page, "Invite").click(force=True)
    assert node.requests == []
    page.goto(node.url)
    page.wait_for_selector("#lost", state="hidden")
    button(page, "Invite").click()
    button(page, "Copy").wait_for()
    page.close()


def ask(page, question):
    page.get_by_label("question").fill(question)
    button(page, "Ask").click()


@pytest.mark.system
def test_a_finished_run_leads_with_its_result_and_shows_examples_only_with_the_token(chromium, node):
    node.status = status_of(
        0, phase="finished", chats=True, result=RESULT, curve=CURVE, problems=["a full disk"]
    )
    with urlopen(node.plain_url + "events", timeout=SECONDS_MAX) as events:
        assert b"confidential" not in next(line for line in events if b"4.5000" in line)
    with window(chromium, node.plain_url, viewport={"width": 360, "height": 740}) as page:
        page.wait_for_selector("#lost code:text-is('gossamer dashboard')")
        assert "confidential" not in page.content()
        first = min(page.locator("section:visible").all(), key=lambda section: section.bounding_box()["y"])
        assert first.locator(".figures dd").all_inner_texts() == ["4.5000 → 0.0000"]
        assert first.locator(".export code").inner_text().startswith("gossamer export --out notes-tuned")
        assert page.locator("#held-out li").all_inner_texts() == ["best 2.0000 at merge 4"]

        page.goto(node.url)
        button(page, EXAMPLE.question).click()
        assert page.locator(".answer").all_inner_texts() == [EXAMPLE.before, EXAMPLE.after]
        assert EXAMPLE.expected in page.locator(".remark").inner_text()
        assert page.locator("img, body script").count() == 0
        assert page.evaluate("document.documentElement.scrollWidth") == 360


@pytest.mark.system
def test_answers_arrive_as_text_and_can_be_stopped(chromium, node):
    with window(chromium, node.url) as page:
        ask(page, "endless")
        page.wait_for_selector(".tuned .answer:has-text('endless..')")
        button(page, "Stop").click()
        page.wait_for_selector(".tuned .note:has-text('own weights'):has-text('Stopped')")
        ask(page, MARKUP)
        button(page, "Stop").wait_for(state="hidden")
        assert page.locator(".answer").all_inner_texts() == [f"base: {MARKUP}", f"tuned: {MARKUP}"]
        assert page.locator("img, body script").count() == 0
        ask(page, "fail")
        page.wait_for_selector(".tuned .note code:text-is('gossamer resume')")
        button(page, "Pause").click()
        page.wait_for_selector(".tuned .note", state="hidden")


@pytest.mark.system
def test_a_refused_question_shows_only_the_reason(chromium, node):
    with chromium.new_page() as page:
        page.goto(node.url)
        ask(page, "x" * (QUESTION_CHARS_MAX + 1))
        page.wait_for_selector(".remark:has-text('characters')")
        assert page.locator(".answers .note").all_text_contents() == ["", ""]


def focused(page):
    return page.evaluate("document.activeElement.textContent || document.activeElement.ariaLabel")


def press(page, name):
    """Reach the control ``name`` with the Tab key, and press Enter."""
    for _ in range(30):
        if focused(page) == name:
            return page.keyboard.press("Enter")
        page.keyboard.press("Tab")
    pytest.fail(f"the keyboard does not reach {name}")


@pytest.mark.system
@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_on_a_narrow_screen_the_keyboard_reaches_every_control_and_keeps_its_focus(chromium, node, scheme):
    def check():
        assert page.evaluate("document.documentElement.scrollWidth") == 320
        assert serious_violations(page) == []

    node.status = status_of(0, phase="waiting", waiting=WaitStatus(wanted=2, ready=["this node"]))
    with window(chromium, node.url, viewport={"width": 320, "height": 640}, color_scheme=scheme) as page:
        for name, successor in (("Start now", "Pause"), ("Pause for an hour", "Resume"), ("Resume", "Pause")):
            press(page, name)
            button(page, name).wait_for(state="hidden")
            assert focused(page) == successor
        for name, choices in (("Invite", ("Copy", "Close")), ("Finish", ("Finish the run",))):
            press(page, name)
            page.wait_for_selector("dialog[open]")
            check()
            for choice in choices:
                press(page, choice)
            assert focused(page) == name
        page.wait_for_selector("#state:has-text('1 more member must run')")
        assert [type(each) for each in node.requests if isinstance(each, Start | Finish)] == [Start, Finish]

        busy = {"curve": CURVE, "contributions": CONTRIBUTIONS, "problems": ["a full disk: gossamer stop"]}
        node.status = status_of(0, phase="finished", chats=True, result=RESULT, **busy)
        button(page, EXAMPLE.question).wait_for()
        press(page, EXAMPLE.question)
        page.get_by_label("question").fill("endless")
        press(page, "Ask")
        page.wait_for_selector(".tuned .answer:has-text('endless.')")
        assert focused(page) == "Ask"
        press(page, "Stop")
        button(page, "Stop").wait_for(state="hidden")
        assert focused(page) == "question or beginning"
        check()


@pytest.mark.system
@pytest.mark.parametrize(
    ("text", "direction"),
    [("שלום עולם", "rtl"), ("مرحبا بالعالم", "rtl"), ("नमस्ते दुनिया", "ltr"), ("வணக்கம்", "ltr")],
)
def test_any_script_has_its_direction_and_markup_stays_text(chromium, node, text, direction):
    node.status = status_of(0, chats=True, peers=[member(PEERS[1], name=text)])
    with window(chromium, node.url) as page:
        ask(page, f"{text} {MARKUP}")
        page.wait_for_selector(".base .note:has-text('before training')")
        for each in (page.get_by_label("question"), page.locator("#nodes bdi").last):
            assert each.evaluate("each => getComputedStyle(each).direction") == direction
        answer = page.locator(".tuned .answer")
        assert answer.text_content() == f"tuned: {text} {MARKUP}"
        assert answer.evaluate("each => [each.dir, each.childNodes.length]") == ["auto", 1]
        assert page.locator("img, body script").count() == 0


@contextmanager
def other_site():
    """Serve an empty page on another port of the loopback interface, and yield its URL."""

    class Page(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(b"<!doctype html><body>")

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Page) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


REQUESTS = """async ([base, token]) => {
  const read = [];
  const headers = { Authorization: `Bearer ${token}` };
  const ways = [{ method: "POST", headers }, { method: "POST" }, { method: "POST", mode: "no-cors", headers }, {}];
  for (const action of ["pause", "invite", "chat", "chat-examples", "events"]) {
    for (const way of ways) read.push(await fetch(base + action, way).then((reply) => reply.text(), () => ""));
  }
  return read.join("");
}"""
FRAME = """(src) => new Promise((onload) => document.body.append(
  Object.assign(document.createElement("iframe"), { src, onload })
)).then(() => {})"""
FORM = """(action) => {
  document.body.append(Object.assign(document.createElement("form"), { action, method: "POST" }));
  document.forms[0].submit();
}"""


@pytest.mark.system
def test_another_site_can_neither_pause_nor_read_the_invite_even_with_the_whole_address(chromium, node):
    page = chromium.new_page()
    page.set_default_timeout(1000 * SECONDS_MAX)
    with other_site() as site:
        page.goto(site)
        assert page.evaluate(REQUESTS, [node.plain_url, node.token]) == ""
        page.evaluate(FRAME, node.url)
        assert page.frames[1].locator("#controls").count() == 0
        with page.expect_response(f"{node.plain_url}pause") as submitted:
            page.evaluate(FORM, f"{node.plain_url}pause")
        assert submitted.value.status == 403
    page.close()

    # Chromium resolves every such name to the loopback interface, as a rebound name would be.
    page = chromium.new_page()
    rebound = node.plain_url.replace("127.0.0.1", "rebound.localhost")
    assert page.goto(rebound).status == 403
    page.close()
    assert node.requests == []
