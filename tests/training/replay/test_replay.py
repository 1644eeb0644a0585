"""The untrained model writes within its share of the time, and steps rehearse what it wrote."""

import itertools
import json
import random
import shutil
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
import torch
from msgspec import UNSET
from msgspec.structs import replace

from gossamer.gossip.blobs.manifests import Blob, path_of
from gossamer.node.trainer.replayed_start import replayed_start
from gossamer.training.chat.chat_check import QUESTIONS, THINKING_TOKENS_MAX, ChatCheck
from gossamer.training.chat.decoding import Decoder, without_adapters
from gossamer.training.chat.prompts import ChatFormat
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.execution import completed
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.replay import budget
from gossamer.training.replay.pool import Pool
from gossamer.training.replay.replay import Replay
from gossamer.training.replay.scripts import Chats
from gossamer.training.replay.targets import LIKELIEST, likeliest, summed_divergence
from gossamer.training.replay.topics import QUESTION_OPENINGS
from gossamer.training.replay.writer import Writer
from gossamer.training.spec.token_rows import pack_rows
from tests.devices.runs import relative_error
from tests.node.result.tuned_runs import save_base
from tests.training.data_files import write_stories
from tests.training.inner.language_tasks import merging_spec
from tests.training.tiny_models import CHATML, edit_json, save_model

THINKING = CHATML + "{%- if add_generation_prompt and enable_thinking is false %}<think></think>{%- endif %}"
STEP_S, PASS_S = 100.0, 1.0


class Run:
    """A trainer on a clock that advances by a fixed time for each step, and for each pass of the writing."""

    def __init__(self, folder, steps=60, replay=0.1):
        spec = merging_spec(Pretrained.read(folder / "base"), "text", "[model.lora]\nrank = 4")
        lora = replace(spec.lora, train_rows=pack_rows(range(40)))
        self.spec = replace(
            spec,
            model=replace(spec.model, lora=lora),
            data=replace(spec.data, replay=replay, measure_forgetting=True),
            train=replace(spec.train, steps=steps),
        )
        data = DataLocation(folder / "texts")
        self.trainer = Trainer.build(self.spec, data, device="cpu", folder=folder / "base")
        self.now_s = self.passes = 0
        if replay:
            self.trainer.replay = Replay(
                self.spec, self.trainer.task, folder / "replay", b"a", lambda: self.now_s
            )

    def step(self, rows_max=99):
        def next_logits(decoder, tokens, length_max, plain=Decoder.next_logits):
            if len(tokens) > rows_max:
                raise torch.OutOfMemoryError
            self.now_s, self.passes = self.now_s + PASS_S, self.passes + 1
            return plain(decoder, tokens, length_max)

        with patch.object(Decoder, "next_logits", next_logits):
            return self.trainer.run_slice(1)

    def take(self, steps, **limit):
        reports = []
        for _ in range(steps):
            reports.append(self.step(**limit))
            self.now_s += STEP_S
        return reports

    @property
    def weights(self):
        return self.trainer.layout.views(self.trainer.read())


def add_text(pool, per_step):
    """The last two of its five tokens have targets."""
    text = SimpleNamespace(tokens=[1, 2, 3, 4, 5], read=5, targets=np.ones((2, 2 * LIKELIEST)))
    pool.add([text], per_step, 1.0)


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("inputs")
    save_base(folder / "base", has_start=False)
    write_stories(folder / "texts")
    return folder


@pytest.fixture
def folder(inputs, tmp_path):
    return shutil.copytree(inputs, tmp_path, dirs_exist_ok=True)


def test_the_replay_keeps_the_former_answers_and_changes_neither_the_counts_nor_the_first_step(
    folder, monkeypatch
):
    monkeypatch.setattr("gossamer.training.chat.chat_check.ANSWER_TOKENS_MAX", 8)
    runs = Run(folder), Run(folder, replay=UNSET)
    scorer = runs[0].trainer.scorer
    before = scorer.with_scores(runs[0].weights).chat
    assert len(before.english) == len(QUESTIONS)
    first, plain = (run.take(3) for run in runs)
    assert first == plain
    for run in runs:
        run.take(57)
    assert runs[0].trainer.tokens == runs[1].trainer.tokens
    kept, lost = (
        scorer.chat_scores(scorer._chat_check, run.weights).former_answers.mean - before.former_answers.mean
        for run in runs
    )
    assert kept < 0.8 * lost


@pytest.mark.parametrize("steps", [3, 10])
def test_writing_takes_at_most_a_tenth_of_the_run(folder, steps):
    run = Run(folder, steps)
    run.take(2)
    assert run.passes == 0, "the first steps wait for nothing"
    run.take(steps - 2)
    assert 0 < run.passes * PASS_S == run.trainer.replay.pool.seconds <= steps * STEP_S / 10


@pytest.mark.parametrize(("batch_tokens", "is_fast"), [(12_000, False), (200_000, True)])
def test_a_long_run_writes_to_its_end_for_at_most_a_fiftieth_of_its_time(batch_tokens, is_fast):
    step_s, batch_s, steps, writing_s, written = 14.0, 45.0, 30_000, 0.0, 0
    for step in range(1, steps):
        allowed_s = budget.writing_time(0.1, step * step_s, writing_s, step * 3640, written, step / steps)
        if seconds := min(batch_s, allowed_s):
            writing_s, written = writing_s + seconds, written + batch_tokens
        assert writing_s <= step * step_s / 10 + batch_s
    assert round(writing_s) <= steps * step_s / 50
    assert budget.AMPLE_TOKENS <= written <= steps * 3640 / budget.USES + batch_tokens
    assert (written >= 0.99 * steps * 3640 / budget.USES) == is_fast


def test_new_texts_replace_the_oldest_and_all_count_as_written(tmp_path, monkeypatch):
    monkeypatch.setattr("gossamer.training.replay.pool.POOL_TOKENS_MAX", 64)
    pool, reader = Pool(tmp_path), Pool(tmp_path)
    for batch in range(7):
        add_text(pool, 20)
        if batch in (0, 4):
            reader.refresh()
    reader.refresh()
    assert sorted(each.name for each in tmp_path.iterdir()) == [f"texts-{n}.safetensors" for n in (4, 5, 6)]
    for each in (pool, reader, Pool(tmp_path)):
        assert (each.tokens, each.written, each.seconds, each.batches) == (60, 140, 7.0, 7)
        assert all(each.at(number).tokens.shape == (1, 20) for number in range(4))


def test_the_sharpened_targets_of_an_earlier_release_are_replaced(folder):
    add_text(Pool(folder / "replay"), 5)
    (folder / "replay/texts-0.safetensors").rename(folder / "replay/0.safetensors")
    run = Run(folder)
    assert not any(run.trainer.replay.sequences(step) for step in range(9))
    run.take(3)
    assert [each.name for each in (folder / "replay").iterdir()] == ["texts-0.safetensors"]


def test_a_restart_keeps_the_texts_and_the_time_that_they_took(folder):
    first = Run(folder)
    first.take(3)
    second = Run(folder)
    second.trainer.load(first.trainer.save())
    second.take(3)
    assert second.passes == 0
    assert second.trainer.replay.pool.seconds == first.passes * PASS_S
    assert any(second.trainer.replay.sequences(step) for step in range(9))


def test_a_damaged_file_is_reported_and_replaced(folder, log_entries):
    (folder / "replay").mkdir()
    (folder / "replay/texts-0.safetensors").write_bytes(b"damaged")
    run = Run(folder)
    run.take(3)
    assert any("damaged file" in each["event"] for each in log_entries)
    assert run.trainer.replay.pool.tokens > 0


def test_a_file_with_wrong_bytes_is_skipped(folder):
    run = Run(folder)
    run.take(3)
    whole, file = run.trainer.replay.pool, folder / "replay/texts-0.safetensors"
    file.write_bytes(file.read_bytes()[:-8] + b"\x7f" * 8)
    assert type(whole)(folder / "replay").tokens < whole.tokens


def test_writing_is_suspended_for_the_node_s_commands(folder):
    run = Run(folder)
    run.take(2)
    run.trainer.should_suspend = lambda: True
    assert (run.step().steps, run.passes, run.trainer.is_within_step) == (0, 1, True)
    run.trainer.should_suspend = lambda: False
    assert (run.trainer.run_slice(1).steps, run.trainer.is_within_step) == (1, False)


def test_fewer_texts_are_written_at_once_if_memory_runs_out(folder):
    run = Run(folder)
    run.take(3, rows_max=4)
    assert 0 < run.trainer.replay.pool.tokens <= 4 * run.spec.model.context


def test_a_tenth_of_the_tokens_is_replayed(folder):
    run = Run(folder)
    run.take(3)
    replayed = sum(each.tokens.size for step in range(90) for each in run.trainer.replay.sequences(step))
    assert replayed / (replayed + 90 * run.spec.step_tokens) == pytest.approx(0.1, abs=0.005)


def test_the_writer_is_the_untrained_model_whatever_the_adapters_have_learned(folder):
    run, tokens = Run(folder), torch.arange(30)[None]
    model = run.trainer.task.model
    before = model(tokens).detach()
    run.trainer.write(torch.rand(run.trainer.layout.total))
    torch.testing.assert_close(without_adapters(model)(input_ids=tokens).logits, before)
    assert not torch.allclose(model(tokens), before)
    assert all(each.requires_grad for name, each in model.named_parameters() if "lora_" in name)


def batch_of(trainer, sequence):
    return completed(trainer.task.as_batch(sequence), trainer.task.model, trainer.device)


def gradient_of(trainer, sequence):
    trainer._gradient.zero_()
    trainer._objective.backward(batch_of(trainer, sequence), torch.tensor(1.0))
    return trainer._gradient.clone()


def test_only_a_model_that_has_changed_gets_a_gradient(folder, monkeypatch):
    run = Run(folder)
    trainer, untrained = run.trainer, run.trainer.read()
    run.take(3)
    sequence = trainer.replay.pool.at(0)
    changed = gradient_of(trainer, sequence)
    monkeypatch.setattr("gossamer.training.inner.loss.chunk_tokens", lambda *_, **__: 4)
    assert relative_error(gradient_of(trainer, sequence), changed) < 1e-3
    trainer.write(untrained)
    assert gradient_of(trainer, sequence).norm() < 1e-2 * changed.norm()


def test_the_loss_is_the_divergence_with_the_unlikely_tokens_as_one():
    old, new = 3 * torch.randn(2, 5, LIKELIEST + 1, generator=torch.Generator().manual_seed(0))
    targets = likeliest(old, None)
    targets[0], new[0, 0] = IGNORE_INDEX, 99.0
    exact = torch.nn.functional.kl_div(new[1:].log_softmax(1), old[1:].softmax(1), reduction="sum")
    assert summed_divergence(new, targets).item() == pytest.approx(exact.item(), rel=0.01)
    assert summed_divergence(old / 0.7, targets) > 0.01 < summed_divergence(0.7 * old, targets)


@pytest.mark.parametrize(("per_step", "length"), [(2, 5), (7, 7)])
def test_sequences_are_as_long_as_a_step_s_share_or_the_longest_text(tmp_path, per_step, length):
    add_text(pool := Pool(tmp_path), per_step)
    tokens, positions, targets = pool.at(0)
    assert tokens.tolist() == [[1, 2, 3, 4, 5, 0, 0][:length]]
    assert positions.tolist() == [[0, 1, 2, 3, 4, 0, 1][:length]]
    assert np.flatnonzero(targets[0, :, 0] != IGNORE_INDEX).tolist() == [3, 4]
    assert sum(each.nbytes for each in (tokens, positions, targets)) == length * budget.POOL_BYTES_PER_TOKEN


def scripted(script, chat_format, replies):
    """Return the text of ``script``, if the model writes ``replies`` in turn."""
    tokenizer, tokens = chat_format.tokenizer, next(script)
    for reply in itertools.cycle(replies):
        for token in tokenizer.encode(reply, add_special_tokens=False).ids:
            try:
                tokens = tokens + script.send(token)
            except StopIteration:
                return tokenizer.decode(tokens, skip_special_tokens=False)


@pytest.mark.parametrize("question_end", ["?", "<|im_end|>"])
def test_chats_have_the_template_s_form_varied_questions_several_turns_and_thinking(tmp_path, question_end):
    save_model(tmp_path, "llama", chat=THINKING)
    with closing(ChatFormat(Pretrained.read(tmp_path))) as chat_format:
        scripts = Chats(chat_format).sample(30, random.Random(0))
    chats = [scripted(each, chat_format, [f" Q{question_end}", "A<|im_end|>"]) for each in scripts]
    question = " Q" + question_end.removesuffix("<|im_end|>")
    forms, openings = set(), set()
    for chat in chats:
        opening, rest = chat.removeprefix("<|im_start|>user\n").split(question, 1)
        openings.add(opening)
        forms.add(rest)
    thinking = "<|im_end|>\n<|im_start|>assistant\nA"
    plain = thinking.replace("A", "<think></think>A")
    turn = f"<|im_end|>\n<|im_start|>user\n{question}{plain}"
    assert forms == {thinking, plain, plain + turn, plain + 2 * turn}
    assert len(openings) == 30


def test_a_model_that_always_thinks_is_replayed_and_checked_while_thinking(folder):
    (folder / "base/chat_template.jinja").write_text(
        CHATML + "{{ '<think>' if add_generation_prompt else '' }}"
    )
    run = Run(folder)
    scripts = run.trainer.replay._writer._scripts.sample(9, random.Random(0))
    with closing(ChatFormat(Pretrained.read(folder / "base"))) as chat_format:
        chats = [scripted(each, chat_format, ["?", "A<|im_end|>"]) for each in scripts]
    assert {each.partition("assistant\n")[2] for each in chats} == {"<think>A"}
    check = run.trainer.scorer._chat_check
    assert chat_format.tokenizer.decode(check._prompts[0].tokens).endswith("<think>")
    assert check._writer.tokens_max == THINKING_TOKENS_MAX


def test_sharper_logits_do_not_lower_the_loss_on_former_answers(tmp_path):
    model = save_base(tmp_path, has_start=False)
    edit_json(tmp_path / "generation_config.json", max_new_tokens=16)
    with closing(ChatFormat(Pretrained.read(tmp_path))) as chat_format:
        answers = list(ChatCheck(chat_format, model).former_answers())
    logits = torch.cat([model(torch.tensor(each.tokens).long()).logits[0] for each in answers])
    targets = torch.cat([torch.tensor(each.targets[0]) for each in answers])
    flatter, plain, sharper = (
        torch.nn.functional.cross_entropy(each * logits, targets) for each in (0.7, 1, 1.4)
    )
    assert plain < min(flatter, sharper)


def test_a_base_model_replays_plain_text_and_has_no_chat_check(tmp_path):
    save_model(tmp_path / "base", "llama")
    write_stories(tmp_path / "texts")
    run = Run(tmp_path)
    run.take(3)
    tokenizer = Pretrained.read(tmp_path / "base").open_tokenizer()
    assert "User:" not in tokenizer.decode(run.trainer.replay.pool.at(0).tokens[0])
    assert run.trainer.scorer.with_scores(run.weights).chat is None


def test_the_scores_do_not_depend_on_the_chat_check(tmp_path, log_entries):
    save_model(tmp_path / "base", "llama", chat=CHATML)  # Its context is too short for the questions.
    write_stories(tmp_path / "texts")
    run = Run(tmp_path)
    losses = run.trainer.scorer.with_scores(run.weights)
    assert (losses.chat.english, losses.bits_per_byte > 0) == ([], True)
    assert any("still chats" in each["event"] for each in log_entries)


def test_answers_end_only_with_the_end_of_a_turn(tmp_path):
    model = save_model(tmp_path, "llama", chat=CHATML)
    end = json.loads((tmp_path / "generation_config.json").read_text())["eos_token_id"]
    with closing(ChatFormat(Pretrained.read(tmp_path))) as chat_format:
        checks = {bias: ChatCheck(chat_format, model, QUESTIONS[:3]) for bias in (50.0, -50.0)}
    for bias, check in checks.items():
        model.lm_head.bias = torch.nn.Parameter(torch.zeros(model.config.vocab_size))
        model.lm_head.bias.data[end] = bias
        assert [each == "ends" for each in check.outcomes({})] == [bias > 0] * 3


def test_no_question_of_the_check_begins_like_a_replayed_one():
    assert not [each for each in QUESTIONS if each.startswith(QUESTION_OPENINGS)]


def test_a_run_from_adapters_replays_the_model_with_them(folder):
    run = Run(folder)
    trainer, flat = run.trainer, run.trainer.read().clone()
    flat += 0.2 * torch.randn(flat.shape, generator=torch.Generator().manual_seed(0))
    data = flat.numpy().tobytes()
    ref = Blob.of(data).ref
    (file := folder / path_of(ref)).parent.mkdir()
    file.write_bytes(data)
    continued = replace(run.spec, start=ref.root.hex())
    assert replayed_start(continued, trainer.layout, folder) is None
    tuned = replace(continued, model=replace(run.spec.model, lora=replace(run.spec.lora, from_adapter=True)))
    start = replayed_start(tuned, trainer.layout, folder)
    list(Writer(trainer.task, pool := Pool(folder / "pool"), 8, b"a", lambda: 0.0, start).passes(1.0))
    inputs, targets = batch_of(trainer, pool.at(0))

    def divergence():
        with torch.no_grad():
            return float(summed_divergence(trainer.task.model(inputs), targets))

    from_base = divergence()
    trainer.write(flat)
    assert abs(divergence()) < 0.01 * from_base


def test_a_small_pool_is_not_repeated(folder):
    run, seen = Run(folder, steps=12, replay=0.2), []
    for step in range(12):
        run.take(1)
        seen += [each.tokens.tobytes() for each in run.trainer.replay.sequences(step)]
    assert len(set(seen)) == len(seen) > 5
    assert budget.writing_time(0.2, 100.0, 0.0, 9000, 8000, 0.5) > 0
