"""A browser follows a fine-tune to its result, and transformers confirms it. Run with ``-s`` to see the losses."""

import json
import re
import shlex
import signal
from pathlib import Path

import pytest
import torch
import transformers
import trio

from gossamer.cli.main import main
from gossamer.training.spec.run_spec import RECIPE
from tests.cli.commands.model.reference_answers import transformers_answer
from tests.node.daemon.dashboard.chromium import browser, installed, window
from tests.process.dashboard_steps import printed_url
from tests.process.readme_steps import logged, output, write_chats
from tests.process.single_node import SingleNode, running
from tests.process.swarm import WAIT_S_MAX, gossamer
from tests.training.tiny_models import CHATML, edit_json, save_model

QUESTION = "file 7"
HELD_OUT = Path("chats/validation.jsonl")
SPEC = f"""
name = "chats"
recipe = {RECIPE}
model = {{ kind = "huggingface", context = 128, lora = {{ rank = 16 }} }}
data.source = "jsonl"
train = {{ steps = 30, batch = 2, precision = "fp32" }}
optimizer = {{ kind = "whitened", learning_rate = 0.003, warmup_steps = 1 }}
"""
"""At the default learning rate, a random model hardly changes in so few steps. At a lower rank, its matrices would
share blocks of the codec, and the result would vary with the timing of the merges.
"""
MEMBER = ("--data", "chats", "--listen", "/ip4/127.0.0.1/tcp/0", "--no-lan", "--device", "cpu")


@torch.inference_mode()
def transformers_loss(folder):
    """Return the mean loss of the held-out answers' tokens, including those that end the turns."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    total, count = 0.0, 0
    for line in HELD_OUT.read_text().splitlines():
        question, answer = json.loads(line)["messages"]
        prompt = tokenizer.apply_chat_template([question], add_generation_prompt=True)["input_ids"]
        targets = tokenizer.encode(answer["content"] + tokenizer.eos_token, add_special_tokens=False)
        labels = torch.tensor([[-100] * len(prompt) + targets])
        total += len(targets) * model(torch.tensor([prompt + targets]), labels=labels).loss.item()
        count += len(targets)
    return total / count


def losses_in(text):
    return re.search(r"(\d+\.\d{4}) before, (\d+\.\d{4}) after", text).groups()


def read_result(page):
    """Return the bits per byte on the page, and the answers of the base and the tuned model to QUESTION."""
    page.wait_for_selector("#result.improved")
    assert f'"{page.locator(".examples button").first.inner_text()}"' in HELD_OUT.read_text()
    assert page.locator("#contributions tbody tr").count() == 2
    page.get_by_label("question").fill(QUESTION)
    page.get_by_role("button", name="Ask").click()
    page.wait_for_selector("#compare .stop", state="hidden")
    assert page.get_by_role("button", name="Pause").count() == 0
    return tuple(page.locator(".figures dd").inner_text().split(" → ")), page.locator(
        ".answer"
    ).all_text_contents()


@pytest.fixture
def members(tmp_path, monkeypatch):
    installed()
    monkeypatch.chdir(tmp_path)
    save_model(tmp_path / "model", "llama", chat=CHATML)
    edit_json(tmp_path / "model" / "config.json", max_position_embeddings=512)
    Path("run.toml").write_text(SPEC)
    HELD_OUT.parent.mkdir()
    write_chats("chats/train.jsonl", range(600))
    write_chats(HELD_OUT, range(600, 1200, 10))
    return SingleNode(tmp_path, "ada"), SingleNode(tmp_path, "bo")


@pytest.fixture(autouse=True)
def _interruptible_children():
    """A background job ignores SIGINT, and its children would inherit that."""
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, previous)


@pytest.mark.system
@pytest.mark.timeout(900)
def test_every_place_shows_the_losses_and_answers_of_transformers(members):
    ada, bo = members
    shown, bits = {}, {}
    with ada.running("--run", "run.toml", "--base", "model", "--wait-for", "2", *MEMBER):
        trio.run(logged, ada, "waiting for members")
        invite = json.loads(gossamer("invite", "--home", "ada", "--json").stdout)["invite"]
        url = output("dashboard", "--home", "ada")["control_url"]
        with browser() as chromium, window(chromium, url) as page:
            page.wait_for_selector("#state .row-ready")
            assert page.locator("#result").is_hidden()
            with bo.running(invite, "--no-linger", *MEMBER, verb="join"):
                assert bo.process.wait(WAIT_S_MAX) == 0
            bits["dashboard"], answers = read_result(page)
            export = shlex.split(page.locator(".export code").inner_text())[1:]
        summary = trio.run(logged, ada, "run finished")
        shown["summary"] = f"{summary['loss_before']:.4f}", f"{summary['loss_after']:.4f}"
        shown["status"] = losses_in(gossamer("status", "--home", "ada").stdout)
        ada.process.send_signal(signal.SIGINT)
        assert ada.process.wait(WAIT_S_MAX) == 0

    shown["status, stopped"] = losses_in(gossamer("status", "--home", "ada").stderr)
    log = Path("dashboard.log")
    with running(
        ["-m", "gossamer", "dashboard", "--serve", "--home", str(ada.home.data_folder)], log
    ) as server:
        url = trio.run(printed_url, log)
        with browser() as chromium, window(chromium, url) as page:
            bits["dashboard, stopped"], stored_answers = read_result(page)
            assert shlex.split(page.locator(".export code").inner_text())[1:] == export
            assert main(export) == 0
        server.send_signal(signal.SIGINT)
        assert server.wait(WAIT_S_MAX) == 0, log.read_text()

    folders = Path("model"), Path(export[export.index("--out") + 1])
    card = (folders[1] / "README.md").read_text()
    shown["model card"] = tuple(re.findall(r"\| Held-out loss (?:before|after) \| (\d+\.\d{4})", card))
    in_card = tuple(re.findall(r"\| Held-out bits per byte (?:before|after) \| (\d+\.\d{4})", card))
    assert set(bits.values()) == {in_card}
    expected = [*map(transformers_loss, folders)]
    for place, (before, after) in (shown | {"transformers": expected}).items():
        print(f"{place:20}{before} before, {after} after")
    assert set(shown.values()) == {shown["summary"]}
    assert [summary["loss_before"], summary["loss_after"]] == pytest.approx(expected, abs=1e-4)
    assert answers == stored_answers
    assert answers[0] != answers[1]
    for answer, folder in zip(answers, folders, strict=True):
        # Later tokens of a nearly random model may depend on rounding.
        assert answer[:8] == transformers_answer(folder, QUESTION, 16)[:8]
