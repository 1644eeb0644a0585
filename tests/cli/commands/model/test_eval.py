"""``gossamer eval --data`` and ``--pairs`` on real models, against transformers and against a run's own result."""

import json
import math
import random
import shutil
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
import transformers
import trio
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from gossamer.cli.exit_codes import ExitCode
from gossamer.node.base.base import spec_based_on
from gossamer.node.daemon.control.socket import ask
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.creation import prepare_home
from gossamer.node.model import frozen_base
from gossamer.node.shared_data.pinning_pairs import with_pairs
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.publish.model_card import ModelCard
from gossamer.training.publish.model_folder import write_model
from gossamer.training.spec.run_spec import parse_run_spec
from gossamer.training.spec.token_rows import pack_rows
from tests.cli.commands.model.waiting import wait_finished
from tests.node.daemon.in_process import daemon_main
from tests.node.result.tuned_runs import save_base
from tests.training.streamed_runs import gradient_of, make_run, with_layers
from tests.training.tiny_models import edit_json


def sentences(count, seed, words=6):
    rng = random.Random(seed)
    return [" ".join(rng.choices(["file", "line", "7", "ŵy", "12"], k=words)) + "." for _ in range(count)]


TEXTS = [*sentences(8, 0), *sentences(1, 1, words=60), *sentences(1, 2, words=900)]
PAIRS = [
    (f"7 {each}", " ".join(["line", "file", *each.split()[1 + at % 2 :]]))
    for at, each in enumerate(sentences(40, 3))
]


def write_texts(name, texts):
    Path(name).write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))


@pytest.fixture
def scored(gossamer):
    """Write the data, and return a function that gives the rows of ``eval``."""
    write_texts("texts.jsonl", TEXTS)
    Path("pairs.tsv").write_text("".join(f"{right}\t{wrong}\n" for right, wrong in PAIRS), encoding="utf-8")

    def run(*arguments):
        result = gossamer("eval", *arguments, "--json")
        assert result.code == ExitCode.OK, result.err
        return [json.loads(line) for line in result.out.splitlines()]

    return run


class Reference:
    """Scores one window at a time, with transformers alone."""

    def __init__(self, folder, context):
        self.model = transformers.AutoModelForCausalLM.from_pretrained(folder)
        self.tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
        self.context = context

    @torch.no_grad()
    def bits_of_last(self, tokens, count):
        logits = self.model(torch.tensor([tokens[:-1]])).logits[0, -count:]
        loss = torch.nn.functional.cross_entropy(logits, torch.tensor(tokens[-count:]), reduction="sum")
        return loss.item() / math.log(2)

    def bits(self, text):
        start, tokens = self.tokenizer("").input_ids, self.tokenizer(text, add_special_tokens=False).input_ids
        done = min(self.context, len(tokens))
        total = self.bits_of_last([*(start or [self.tokenizer.eos_token_id]), *tokens[:done]], done)
        room = self.context - len(start)
        while done < len(tokens):
            end = min(done + room, len(tokens))
            total += self.bits_of_last(start + tokens[end - room - 1 : end], end - done)
            done = end
        return total

    def figures(self):
        bits = sum(map(self.bits, TEXTS)) / len("".join(TEXTS).encode())
        return bits, sum(self.bits(right) < self.bits(wrong) for right, wrong in PAIRS) / len(PAIRS)


def figures(row):
    return pytest.approx((row["bits_per_byte"], row["accuracy"]), rel=1e-4)


def save_with_byte_tokens(folder):
    save_base(folder, has_start=False)
    alphabet = ["<|im_start|>", "<|im_end|>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    tokenizer = Tokenizer(models.BPE({token: number for number, token in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(alphabet[:2])
    tokenizer.save(str(folder / "tokenizer.json"))


@pytest.mark.parametrize("context", [40, 700])
def test_models_with_any_tokenizer_have_the_figures_of_transformers(scored, tmp_path, context):
    save_base(tmp_path / "plain", has_start=False)
    save_base(tmp_path / "start", has_start=True)
    save_with_byte_tokens(tmp_path / "bytes")
    names = ["plain", "start", "bytes", "plain"]
    for name in names:
        edit_json(tmp_path / name / "config.json", max_position_embeddings=context)
    rows = scored(*(f"--model={name}" for name in names), "--data", "texts.jsonl", "--pairs", "pairs.tsv")
    assert [(row["model"], row["context"]) for row in rows] == [(name, context) for name in names]
    for row in rows[:3]:
        assert Reference(row["model"], context).figures() == figures(row)
    first, _, in_bytes, again = rows
    assert in_bytes["tokens"] == in_bytes["bytes"] == first["bytes"] > first["tokens"]
    assert in_bytes["bits_per_byte_change"] == pytest.approx(
        in_bytes["bits_per_byte"] - first["bits_per_byte"]
    )
    assert (first["verdict"], in_bytes["verdict"], again["verdict"]) == (None, "worse", "unclear")
    assert (again["bits_per_byte_margin"], again["accuracy_change"]) == (0, 0)


def test_one_long_text_gives_an_interval_and_the_table_names_lm_eval(gossamer, scored, tmp_path, monkeypatch):
    save_base(tmp_path / "[a]", has_start=False)
    save_with_byte_tokens(tmp_path / "b")
    Path("book.txt").write_text(TEXTS[-1], encoding="utf-8")
    shown = []
    monkeypatch.setattr("gossamer.cli.commands.scoring.ACTIVITY.set", lambda *_, **facts: shown.append(facts))
    out = gossamer("eval", "--model", "[a]", "--model", "b", "--data", "book.txt", "--context", "64").out
    header, first, second = out.splitlines()[:3]
    assert "bits per byte" in header
    assert (first.split()[0], "+/-" in first, "+/-" in second, "worse" in second) == (
        "[a]",
        False,
        True,
        True,
    )
    assert "context of 64 tokens" in out
    assert "lm_eval --model hf --model_args pretrained=b --tasks" in out
    percents = [each["percent"] for each in shown if each]
    assert percents.count(100) == 2 < len(set(percents))


def test_text_that_a_tokenizer_loses_is_not_scored_as_predicted(gossamer, scored, tmp_path):
    for name in ("bytes", "ascii"):
        save_with_byte_tokens(tmp_path / name)
    letters = ["<|im_start|>", "<|im_end|>", "<unk>", *map(chr, range(32, 127))]
    tokenizer = Tokenizer(
        models.BPE(dict(zip(letters, range(98), strict=True)), [], unk_token="<unk>", fuse_unk=True)
    )
    tokenizer.decoder = decoders.Fuse()
    tokenizer.save("ascii/tokenizer.json")
    write_texts("greek.jsonl", [f"{number} ανεμοστρόβιλος" for number in range(10, 20)])
    Path("greek.tsv").write_text("right\twrong\nμια γάτα\tμια γάτα ς\n", encoding="utf-8")
    arguments = "--model=bytes", "--model=ascii", "--data=greek.jsonl", "--pairs=greek.tsv"
    whole, lossy = scored(*arguments)
    assert (whole["lost_bytes"], lossy["lost_bytes"], lossy["bytes"]) == (0, 280, 310)
    assert lossy["bits_per_byte"] > 8 * 280 / 310
    assert (whole["accuracy"], lossy["accuracy"], lossy["lost_pairs"]) == (1, 0, 1)
    done = gossamer("eval", *arguments)
    assert ("tokenizer of ascii loses 280 B" in done.out, '"μια γάτα" is right' in done.err) == (True, True)


def test_scores_depend_neither_on_dropout_nor_on_the_marks_of_a_turn(scored, tmp_path):
    save_base(tmp_path / "instruct", has_start=False)
    tokenizer = Tokenizer.from_file("instruct/tokenizer.json")
    tokenizer.add_special_tokens(["<|endoftext|>"])
    tokenizer.save("instruct/tokenizer.json")
    shutil.copytree("instruct", "base")
    edit_json(tmp_path / "base/tokenizer_config.json", bos_token=None, eos_token="<|endoftext|>")
    tokenizer.model.dropout = 0.3
    tokenizer.save("instruct/tokenizer.json")
    base, instruct = scored("--model=base", "--model=instruct", "--data=texts.jsonl")
    assert (base["bits_per_byte"], base["tokens"]) == (instruct["bits_per_byte"], instruct["tokens"])


def test_only_the_answers_of_conversations_are_scored(scored, tmp_path):
    save_base(tmp_path / "base", has_start=False)
    turns = [{"role": "user", "content": "file 7"}, {"role": "assistant", "content": "ŵy line"}]
    Path("chats.jsonl").write_text(json.dumps({"messages": turns}))
    (row,) = scored("--model", "base", "--data", "chats.jsonl")
    reference = Reference("base", 64)
    prompt = reference.tokenizer.apply_chat_template(turns[:1], add_generation_prompt=True)["input_ids"]
    answer = reference.tokenizer("ŵy line<|im_end|>").input_ids
    assert row["bits_per_byte"] == pytest.approx(
        reference.bits_of_last(prompt + answer, len(answer)) / 8, rel=1e-4
    )


def test_adapters_score_the_same_on_a_base_that_does_not_fit(scored, tmp_path, monkeypatch):
    run = make_run(tmp_path, with_layers("Llama 3", num_hidden_layers=16), "q_proj")
    trainer = run.trainer("cpu")
    gradient_of(trainer)
    card = ModelCard(run="a", run_id="ab12", data="text", tokens=1)
    write_model(
        tmp_path / "tuned", trainer.task, trainer.layout.views(trainer.read()), merged=False, card=card
    )
    arguments = "--model", "tuned", "--data", "texts.jsonl", "--pairs", "pairs.tsv", "--bytes", "600"
    (resident,) = scored(*arguments)
    monkeypatch.setattr(
        frozen_base, "detect_capabilities", lambda _: DeviceCapabilities("cpu", 250_000, fast_bf16=False)
    )
    monkeypatch.setattr(frozen_base, "streaming_of", planned := Mock(wraps=frozen_base.streaming_of))
    (streamed,) = scored(*arguments)
    assert planned.call_args.args[0].stream_from
    assert (resident["bits_per_byte"], resident["accuracy"]) == figures(streamed)


@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        (["--model", "a"], ExitCode.USAGE, "--data PATH"),
        (["--model", "a", "--pairs", "pairs.tsv", "--which", "base"], ExitCode.USAGE, "--which"),
        (["--data", "texts.jsonl", "--data", "pairs.tsv"], ExitCode.USAGE, "more than once"),
        (["--model", "missing", "--pairs", "pairs.tsv"], ExitCode.CONFIG, "is not a folder"),
        (["--model", "a", "--pairs", "texts.jsonl"], ExitCode.CONFIG, "right and wrong"),
        (["--data", "texts.jsonl", "--pair-columns", "right=a,wrong=b"], ExitCode.USAGE, "add --pairs"),
        (["--data", "texts.jsonl"], ExitCode.NO_DAEMON, "--model NAME"),
    ],
)
def test_mistakes_say_what_to_type(gossamer, scored, arguments, code, text):
    result = gossamer("eval", *arguments)
    assert (result.code, result.out) == (code, "")
    assert text in result.err


TEACHING = f"""
name = "taught"
init = "shared"
model = {{ kind = "huggingface", context = 48, lora = {{ rank = 4, train_rows = "{pack_rows(range(0, 300, 2))}" }} }}
data = {{ source = "jsonl", held_out_bytes = 8192 }}
train = {{ steps = 6, batch = 2, precision = "fp32" }}
optimizer = {{ kind = "adamw", learning_rate = 0.05, warmup_steps = 1 }}
schedule.preset = "final-only"
"""


@pytest.mark.system
@pytest.mark.usefixtures("preloaded")
async def test_result_node_home_and_exports_have_the_same_figures(gossamer, scored, home, tmp_path):
    def in_thread(function, *arguments):
        return trio.to_thread.run_sync(partial(function, *arguments))

    def score(*arguments):
        return in_thread(scored, *arguments, "--data", "texts.jsonl", "--pairs", "pairs.tsv")

    save_base(tmp_path / "base", has_start=True)
    (data := tmp_path / "data").mkdir()
    write_texts(data / "train.jsonl", sentences(200, 5, words=3))
    write_texts(data / "valid.jsonl", sentences(40, 6))
    prepare_home(home)
    config = NodeConfig(
        listen=("/ip4/127.0.0.1/tcp/0",),
        threads=1,
        data_path=data,
        base_path=tmp_path / "base",
        dashboard_port=0,
    )
    spec = await spec_based_on(parse_run_spec(TEACHING), tmp_path / "base")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(daemon_main(home, config, with_pairs(spec, PAIRS, DataLocation(data), home)))
        result = (await wait_finished(home)).result
        running, (held_out,) = await score(), await in_thread(scored, "--which", "merged")
        await in_thread(gossamer, "export", "--out", "merged", "--merged")
        await in_thread(gossamer, "export", "--out", "adapters")
        await ask(home.control_socket, "stop")
    assert held_out["bits_per_byte"] == pytest.approx(result.bits_per_byte_after, rel=1e-4)
    rows = await in_thread(scored, "--data", "data")
    in_result = [result.bits_per_byte_before, result.bits_per_byte_after]
    assert [row["bits_per_byte"] for row in rows] == pytest.approx(in_result, rel=1e-4)
    (data / "train.jsonl").unlink()
    stopped, named = await score(), await score("--model", "base", "--model", "adapters", "--model", "merged")

    before, after = (Reference(folder, 48).figures() for folder in ("base", "merged"))
    assert before[0] != pytest.approx(after[0], rel=1e-3)
    assert [row["model"] for row in running] == ["base model", "merged weights"]
    for base, *tuned in (running, stopped, named):
        assert [before, *[after] * len(tuned)] == [figures(row) for row in (base, *tuned)]
    assert (result.pairs.accuracy_before, result.pairs.accuracy_after) == (before[1], after[1])
    card = (tmp_path / "adapters" / "README.md").read_text()
    assert (
        card.index("bits per byte before") < card.index(f"{after[1]:.1%} after") < card.index("Held-out loss")
    )
