"""A ballot on a tiny model, from its answers to the model card."""

import json
from pathlib import Path

import pytest
import torch
import transformers
import trio
from msgspec.structs import replace

from gossamer.cli.ballot import answers
from gossamer.cli.ballot.ballots import kept_ballots
from gossamer.cli.exit_codes import ExitCode
from gossamer.node.home.creation import prepare_home
from gossamer.node.home.disk import LocalDisk
from gossamer.node.model import answering
from gossamer.node.result.storage import read_measurements
from gossamer.node.state.persistent_state import STATE_FILE, NodeState
from gossamer.training.models.streaming.loading import FrozenBase
from gossamer.training.outer.model_hash import model_hash
from tests.cli.ballot.voters import code_of
from tests.cli.commands.planning.taught_runs import started, text_of, write
from tests.cli.commands.stored_runs import FAST, FP32, ROWS, save_spoiled_by_rounding, store_text_run
from tests.cli.fake_node import MERGE
from tests.devices.runs import relative_error
from tests.training.tiny_models import CHATML, save_model

QUESTIONS = [f"What is the word for number {at}?" for at in range(7)]


@pytest.fixture
def run(gossamer, home, monkeypatch):
    def run(*arguments):
        done = gossamer(*arguments)
        assert done.code == ExitCode.OK, done.err
        return done.out + done.err

    monkeypatch.setattr(answering, "WHOLE_TOKENS_MAX", 6)
    prepare_home(home)
    save_model(Path("model"), "llama", chat=CHATML)
    Path("questions.txt").write_text("\n".join(QUESTIONS))
    return run


def test_a_vote_reaches_the_card_of_the_weights_that_were_voted_on(run, home):
    write("text/a.txt", f"{QUESTIONS[0].upper()}\n{text_of(range(1000, 1300))}")
    asked = [f"--question={each}" for each in QUESTIONS]
    run(
        "train",
        "new",
        "run.toml",
        "--model=model",
        "--lora",
        "--context=32",
        "--data=text",
        "--share-data",
        *asked,
    )
    trainer = started(home, "run.toml", epochs=0.1).trainer
    merge = replace(MERGE, weights_hash=model_hash(trainer.spec, trainer.read()).hex())
    disk = LocalDisk(home.run_folder(home.last_run()))
    trio.run(STATE_FILE.write, disk, NodeState(incarnation=1, last_merge=merge))

    assert f'"{QUESTIONS[0]}" is in the training data' in run(
        "ballot", "new", "--out=vote.html", "--contact=Ada"
    )
    (ballot,) = kept_ballots(home)
    assert (ballot.weights, sorted(each.question for each in ballot.items)) == (
        merge.weights_hash,
        QUESTIONS[1:],
    )
    codes = [code_of(ballot, voter, wins=voter > 0, corrections=["Better."]) for voter in range(12)]
    Path("chat.txt").write_text("\n".join(codes))
    assert "91.7%" in run("ballot", "count", "chat.txt", "--note=<scripted>", "--corrections=fixed.jsonl")
    run("export", "--out=tuned")
    vote = next(
        line for line in Path("tuned/README.md").read_text().splitlines() if line.startswith("* Vote")
    )
    assert all(
        each in vote for each in ("91.7%", r"12 voters (\<scripted\>)", "anyone with the page could vote")
    )
    assert trio.run(read_measurements, disk).of("other weights", 1, 1).vote is None
    Path("fewer.txt").write_text("\n".join(codes[:2]))
    assert "state no vote" in run("ballot", "count", "fewer.txt")
    assert trio.run(read_measurements, disk).votes == {}

    out = run(
        "ballot", "new", "--out=next.html", "--model=model", "--model=tuned", "--questions=questions.txt"
    )
    assert f'"{ballot.items[0].question}" was corrected for training' in out
    assert (len(kept_ballots(home)[0].items), kept_ballots(home)[0].run) == (6, "")


def test_both_models_answer_with_the_same_settings(run, home, gossamer):
    save_model(Path("greedy"), "llama", chat=CHATML)
    Path("greedy/generation_config.json").write_text(
        json.dumps({"repetition_penalty": 9.0, "max_new_tokens": 1})
    )
    options = "--out=vote.html", "--model=model", "--model=greedy", "--questions=questions.txt"
    run("ballot", "new", *options)
    assert all(each.answers[0] == each.answers[1] != "" for each in kept_ballots(home)[0].items)
    assert "exists already" in gossamer("ballot", "new", *options).err


@pytest.mark.parametrize("has_data", [True, False])
def test_the_base_is_the_original_one_and_continues_the_questions(run, home, tmp_path, monkeypatch, has_data):
    """It has no chat template, and is trained in 4 bits, at a rate that changes nothing."""
    monkeypatch.setattr(answering, "CONTINUED_TOKENS_MAX", 6)
    save_spoiled_by_rounding(base := tmp_path / "base")
    store_text_run(home, base, ROWS + FP32 + FAST.replace("0.01", "1e-60"), frozen=FrozenBase("nf4"))
    if has_data:
        monkeypatch.setenv("GOSSAMER_DATA_PATH", str(tmp_path / "texts"))
    tokens, logits = torch.arange(10, 20)[None], []

    def recording(chat_format, decoder, *rest):
        logits.append(decoder.next_logits(tokens.numpy())[0])
        return answering.whole_answers(chat_format, decoder, *rest)

    monkeypatch.setattr(answers, "whole_answers", recording)
    said = run("ballot", "new", "--out=run.html", "--which=live", "--questions=questions.txt")
    original = transformers.AutoModelForCausalLM.from_pretrained(base)(tokens).logits[0, -1]
    assert [relative_error(each, original) < 0.03 for each in logits] == [True, True]
    assert "the same answer to every question" in said
    assert not any(each.answers[0].endswith(" ...") for each in kept_ballots(home)[0].items)
