"""``data show`` compares models without their weights, and a plan names those that need far fewer tokens."""

import json
import random
import shlex
from pathlib import Path

import pytest
from tokenizers import ByteLevelBPETokenizer, Tokenizer

from gossamer.cli.exit_codes import ExitCode
from gossamer.node.planning.teaching.other_models import better_models
from gossamer.node.planning.teaching.scripts import MainScript
from tests.cli.commands.planning.new_models import starts as starts
from tests.training.tiny_models import edit_json, save_model, tokenizer

TAMIL = ["வணக்கம்", "நண்பர்கள்", "புத்தகம்", "மரங்கள்"]
WELSH = ["mynydd", "buwch", "dŵr", "llyfrgell"]


def lines_of(words, count=600):
    rng = random.Random(0)
    return [" ".join(rng.choices(words, k=9)) + ".\n" for _ in range(count)]


def fitted_tokenizer(words):
    bpe = ByteLevelBPETokenizer()
    bpe.train_from_iterator(lines_of(words), 320, special_tokens=["<eos>"], show_progress=False)
    return Tokenizer.from_str(bpe.to_str())


def test_models_are_compared_without_their_weights(gossamer):
    Path("welsh.txt").write_text("".join(lines_of(WELSH)), encoding="utf-8")
    save_model(Path("fitted"), "llama")
    fitted_tokenizer(WELSH).save("fitted/tokenizer.json")
    edit_json(Path("fitted/config.json"), num_hidden_layers=60)
    for weights in Path().glob("*/*.safetensors"):
        weights.unlink()
    command = "data", "show", "--data=welsh.txt", "--model=model", "--model=fitted", "--model=./missing"

    plain, fitted, missing = json.loads(gossamer(*command, "--json").out)["models"]
    assert plain["tokens"] > 4 * fitted["tokens"] > 4 * 600 * 9
    assert plain["duration_s"] > 1.5 * fitted["duration_s"]  # Measuring the result takes both equally long.
    assert fitted["member_needs_bytes"]["ram"] > plain["member_needs_bytes"]["ram"]
    assert "missing" in missing["error"]
    header, _, second, error, _ = gossamer(*command).out.splitlines()
    assert (header.split()[:2], second.split()[2:4]) == (["model", "tokens"], ["x", "1.0"])
    assert error.startswith("./missing cannot be trained")


def test_the_compared_tokens_do_not_include_padding(gossamer):
    Path("texts").mkdir()
    text = "".join(lines_of(WELSH))
    for number in range(90):  # Each fills one sequence, and over half of another.
        Path(f"texts/{number}.txt").write_text(text[number * 100 :][:100], encoding="utf-8")
    command = "data", "show", "--data=texts", "--model=model", "--json"

    counts = json.loads(gossamer(*command, "--examples=0").out)["counts"]
    compared, _ = json.loads(gossamer(*command, "--model=model").out)["models"]
    assert compared["tokens"] == pytest.approx(counts["tokens"], rel=0.03)


def test_a_comparison_of_unusable_data_is_an_error(gossamer):
    done = gossamer("data", "show", "--data=nothing.txt", "--model=model", "--model=model")
    assert done.code != ExitCode.OK
    assert "nothing.txt" in done.err


def test_the_plan_and_the_preview_print_the_command_that_compares(gossamer):
    Path("tamil text.txt").write_text("".join(lines_of(TAMIL)), encoding="utf-8")
    inputs = "--data", "tamil text.txt", "--model", "model"
    plan = gossamer("train", "new", "run.toml", "--lora", *inputs).out
    (line,) = (each for each in plan.splitlines() if each.startswith("compare"))
    assert shlex.split(line)[1:10] == ["gossamer", "data", "show", *inputs, "--model", "google/gemma-3-270m"]
    assert "google/gemma-3-270m" in gossamer("data", "show", *inputs).err


def test_the_advice_names_models_of_the_same_size():
    others = better_models(lines_of(TAMIL), tokenizer(), 8 * 10**9)
    assert [each.name for each in others] == ["google/gemma-3-12b-pt", "Qwen/Qwen3.5-9B-Base"]


@pytest.mark.parametrize(
    "words", [WELSH, TAMIL[:1] + [str(10**30)] * 3, ["1", "+"]], ids=["Latin", "mostly numbers", "no letters"]
)
def test_no_advice_is_given_where_little_would_be_saved(words):
    assert better_models(lines_of(words), tokenizer(), 10**9) == ()


def test_a_tokenizer_that_suits_the_text_gets_no_advice():
    words = ["მთა", "წიგნი", "ზღვა"]
    assert better_models(lines_of(words), tokenizer(), 10**9)
    assert better_models(lines_of(words), fitted_tokenizer(words), 10**9) == ()


def test_combining_marks_belong_to_their_words():
    assert MainScript.of(f"a {TAMIL[0]}, 12 {TAMIL[1]}") == MainScript("TAMIL", f" {TAMIL[0]} {TAMIL[1]}", 16)
