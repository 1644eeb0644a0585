"""Plain text of any size gets the plan for continued pretraining, and other data the plan of a fine-tune."""

import json
from pathlib import Path

import pytest
import trio
from msgspec import UNSET
from tokenizers import Tokenizer

from gossamer.cli.exit_codes import ExitCode
from gossamer.node.base.base import spec_based_on
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.models import LoraSpec
from gossamer.training.spec.pretraining import is_pretraining
from gossamer.training.spec.run_spec import load_run_spec
from gossamer.training.spec.sections import AdamWSpec
from tests.cli.commands.planning.new_models import INPUTS, planned, write_notes
from tests.cli.commands.planning.new_models import starts as starts
from tests.training.tiny_models import CHATML, save_model

MUCH = 16_000
"""Lines of notes."""


def shown_rows(gossamer, *options):
    shown = gossamer("train", "new", "shown.toml", *INPUTS, "--lora", *options)
    assert shown.code == ExitCode.OK, shown.err
    return {line[:8].strip(): line[9:] for line in shown.out.splitlines()}


def test_one_command_trains_the_rows_that_the_text_uses_for_two_epochs(gossamer, starts):
    write_notes(MUCH)
    assert gossamer("run", *INPUTS, "--share-data").code == ExitCode.OK
    spec, tokenizer = starts[0].spec, Tokenizer.from_file("model/tokenizer.json")
    assert set(spec.lora.row_ids) >= set(tokenizer.encode("file 1234567890 line 1\n").ids)
    assert tokenizer.token_to_id("z") not in spec.lora.row_ids
    assert (is_pretraining(spec), spec.measures_forgetting, spec.shared_data.epochs) == (True, True, 2)
    assert spec.optimizer.warmup_steps < spec.train.patience < spec.train.steps / 4
    assert 0.5 < spec.train.steps / spec.step_tokens < 2


@pytest.mark.system
def test_conversations_keep_the_plan_of_a_fine_tune(gossamer, starts):
    chats = ({"question": f"file {number}", "answer": f"line {number} " * 20} for number in range(5000))
    Path("chats.jsonl").write_text("\n".join(map(json.dumps, chats)))
    done = gossamer("run", "--model=model", "--data=chats.jsonl", "--device=cpu")
    assert done.code == ExitCode.OK, done.err
    spec = starts[0].spec
    assert (spec.lora, spec.measures_forgetting, spec.train.accumulate) == (LoraSpec(), False, UNSET)


def test_a_short_time_gets_small_steps(gossamer):
    write_notes(MUCH)
    spec, facts = planned(gossamer, "--lora", "--for=100s")
    assert facts["duration_s"] == pytest.approx(100, rel=0.02)
    assert spec.step_tokens <= 256


def test_a_short_run_holds_out_less_unless_the_user_chooses(gossamer):
    write_notes(MUCH)
    sizes = [
        planned(gossamer, "--lora", "--steps=5", *more)[0].data.held_out_bytes
        for more in ((), ("--held-out=9%",))
    ]
    assert sizes == [16 << 10, 16 << 20]


def test_the_plan_says_what_is_trained_and_that_a_base_model_will_not_chat(gossamer):
    write_notes(MUCH)
    rows = shown_rows(gossamer, "--share-data")
    assert "rank 16" in rows["trains"]
    assert "100% of the text" in rows["trains"]
    assert rows["replay"].startswith("20% of the tokens rehearse texts")
    assert "up to 50%" in rows["replay"]
    assert rows["chat"].startswith("no: ")
    assert "note" not in rows
    assert {"time", "needs", "traffic", "text"} <= rows.keys()


def test_an_instruct_model_replays_its_chats_and_answers_the_founder_s_questions(gossamer):
    save_model(Path("model"), "llama", chat=CHATML)
    rows = shown_rows(gossamer, "--question=Sut wyt ti?", '--question=Beth yw "dafad"?')
    assert rows["replay"].startswith("20% of the tokens rehearse chats")
    assert not {"chat", "forgets"} & rows.keys()
    spec = load_run_spec(Path("shown.toml"))
    assert (spec.replay_share, spec.questions) == (0.2, ("Sut wyt ti?", 'Beth yw "dafad"?'))
    assert gossamer("train", "new", "long.toml", *INPUTS, f"--question={'?' * 501}").code == ExitCode.USAGE


def test_a_run_of_all_weights_has_no_replay_and_gets_advice_instead(gossamer):
    shown = gossamer("train", "new", "shown.toml", *INPUTS, "--full", "--share-data")
    assert "at the end: --data HuggingFaceFW/fineweb-edu:sample-10BT --mix 90,10" in shown.out
    assert load_run_spec(Path("shown.toml")).replay_share == 0


def test_a_mixture_needs_no_advice_on_forgetting(gossamer):
    write_notes(MUCH)
    Path("general.txt").write_text("".join(f"It rained on day {day}.\n" for day in range(3000)))
    rows = shown_rows(gossamer, "--share-data", "--data=general.txt", "--mix=90,10")
    assert "trains" in rows
    assert "forgets" not in rows


def test_a_source_that_would_be_memorized_gets_a_weight_that_fits(gossamer):
    save_model(Path("model"), "llama", chat=CHATML)
    chats = ({"question": f"file {number}", "answer": f"line {number}"} for number in range(40))
    Path("chats.jsonl").write_text("\n".join(map(json.dumps, chats)))
    write_notes(10_000)
    rows = shown_rows(gossamer, "--share-data", "--data=chats.jsonl", "--mix=90,10")
    assert rows["warning"].startswith("source 2 would be read about")
    assert "chat" not in rows

    _, facts = planned(gossamer, "--lora", "--share-data", "--data=chats.jsonl", *rows["fix"].split()[-2:])
    assert [each["epochs"] for each in facts["mix"]] == pytest.approx([2, 4], rel=0.1)
    assert "warnings" not in facts


@pytest.mark.parametrize("method", ["--lora", "--full"])
def test_little_text_gets_the_same_plan(gossamer, method):
    write_notes(300)
    spec, facts = planned(gossamer, method)
    assert is_pretraining(spec)
    assert facts["epochs"] == pytest.approx(2, rel=0.05)


def test_a_given_length_is_not_cut_short(gossamer):
    assert planned(gossamer, "--lora", "--epochs=3")[0].train.patience is UNSET
    assert planned(gossamer, "--lora", "--held-out=0")[0].train.patience is UNSET
    assert planned(gossamer, "--lora", "--patience=7")[0].train.patience == 7


def test_the_plan_follows_the_last_records_too(gossamer):
    texts = [f"file {number}" for number in range(10_100)] + [f"zigzag {n} " * 9 for n in range(900)]
    Path("texts.jsonl").write_text("".join(f'{{"text": "{text}"}}\n' for text in texts))
    done = gossamer("train", "new", "run.toml", "--model=model", "--lora", "--data=texts.jsonl")
    assert "11,000 texts" in done.out
    letter = Tokenizer.from_file("model/tokenizer.json").token_to_id("z")
    assert letter in load_run_spec(Path("run.toml")).lora.row_ids


def test_frequent_added_words_are_trained_once(gossamer):
    tokenizer = Tokenizer.from_file("model/tokenizer.json")
    tokenizer.add_tokens(["dafad", "buwch"])
    tokenizer.save("model/tokenizer.json")
    Path("notes.txt").write_text("".join(f"dafad {number} <eos>\n" for number in range(500)))
    spec, _ = planned(gossamer, "--lora")
    lora = trio.run(spec_based_on, spec, Path("model")).lora
    trained = Pretrained.read(Path("model")).trained_ids(lora)
    assert [trained.count(tokenizer.token_to_id(word)) for word in ("dafad", "buwch")] == [1, 0]


def test_a_public_run_keeps_the_rows(gossamer):
    write_notes(MUCH)
    spec, facts = planned(gossamer, "--lora", "--share-data", "--public")
    assert (type(spec.optimizer), len(spec.lora.row_ids)) == (AdamWSpec, facts["trained_rows"])
    assert facts["trained_rows"] > 0


@pytest.mark.parametrize("lines", [3000, MUCH])
def test_the_rank_and_the_rate_can_be_given(gossamer, lines):
    write_notes(lines)
    spec, _ = planned(gossamer, "--rank=4", "--learning-rate=5e-4")
    assert (spec.lora.rank, spec.lora.alpha, spec.optimizer.learning_rate) == (4, 16, 5e-4)


def test_another_rank_is_another_run(gossamer, starts):
    for options in (["--rank=4"], [], ["--rank=8"], ["--rank=8", "--learning-rate=1e-3"]):
        assert gossamer("run", *INPUTS, *options).code == ExitCode.OK
    first, resumed, wider, faster = (start.spec for start in starts)
    assert first == resumed
    assert (wider.lora.rank, faster.optimizer.learning_rate) == (8, 1e-3)


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ("--rank=8 --full", "leave out --rank"),
        ("--rank=0", "equal to 1"),
        ("--rank=128 --one-byte", "--rank 64"),
        ("--learning-rate=1e-3 --one-byte", "leave out --learning-rate"),
        ("--learning-rate=0", "such as 2e-4"),
        ("--learning-rate=nan", "such as 2e-4"),
    ],
)
def test_impossible_options_are_usage_errors(gossamer, options, told):
    done = gossamer("train", "new", "run.toml", *INPUTS, *options.split())
    assert done.code == ExitCode.USAGE
    assert told in " ".join(done.err.split())
