"""Measuring a result on a real model: the base weights, the documents and the example answers."""

import itertools
import json
import re
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from gossamer.cli.views.status import status_text
from gossamer.common.errors import GossamerError
from gossamer.node.compute import ThreadCompute
from gossamer.node.daemon.interim_measuring import end_commands_at_stop
from gossamer.node.daemon.model_access import OwnModel
from gossamer.node.daemon.result_recorder import ResultRecorder
from gossamer.node.home.disk import LocalDisk
from gossamer.node.model.requests import AnswerQuestions, MeasureLoss, StopMeasuring
from gossamer.node.model.service import ModelService
from gossamer.node.model.weights import Provenance, Weights
from gossamer.node.result.examples import read_examples
from gossamer.node.result.storage import read_measurements
from gossamer.node.status import PauseStatus
from gossamer.training.chat.decoding import Decoder, with_weights
from gossamer.training.chat.examples import ANSWER_S_MAX, CUT_OFF, _beginnings, answer_held_out
from gossamer.training.chat.prompts import ChatFormat
from gossamer.training.chat.sampling import Sampling
from gossamer.training.data.documents import ChatMessage
from gossamer.training.inner.document_losses import HeldOutScorer
from gossamer.training.inner.evaluation import held_out_loss
from gossamer.training.inner.tasks import load_data, member_task
from gossamer.training.models.description import as_trained
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import parse_run_spec
from gossamer.training.tokens.dataset import PackedSequences
from tests.cli.fake_node import MERGE, status_of
from tests.node.result.canned import history_of
from tests.training.tiny_models import CHATML, save_model

ANSWERS = {f"Q{number}?": "a" * number for number in range(1, 8)}


def train(folder, *, lora):
    """Return a task whose weights have changed in place, and its loss before that."""
    model = save_model(folder / "base", "llama", chat=CHATML)
    (data := folder / "data").mkdir()
    for name, answers in (("valid", ANSWERS), ("train", {f"T{number}": "b" for number in range(40)})):
        lines = (json.dumps({"prompt": prompt, "completion": text}) for prompt, text in answers.items())
        (data / f"{name}.jsonl").write_text("\n".join(lines))
    spec = parse_run_spec(
        'name = "t"\ninit = "shared"\ndata.source = "jsonl"\n[model]\nkind = "huggingface"\ncontext = 64\n'
        f'files = "{"0" * 64}"\nfiles_bytes = 1\nparameters = {model.num_parameters()}\n'
        + "lora.rank = 2"
        * lora
    )
    task = member_task(spec, load_data(spec, data), device="cpu", run=b"", peer="", folder=folder / "base")
    before = held_out_loss(task, {}, None)
    weights = {name: each.data for name, each in task.model.named_parameters() if each.requires_grad}
    for tensor in weights.values():
        tensor += 0.1 * torch.randn_like(tensor)
    service = ModelService(spec, HeldOutScorer(task), "")
    return SimpleNamespace(spec=spec, task=task, before=before, weights=weights, service=service)


@pytest.fixture(scope="module")
def adapted(tmp_path_factory):
    return train(tmp_path_factory.mktemp("adapted"), lora=True)


def test_the_base_of_a_full_fine_tune_is_rebuilt_and_scored_by_document(tmp_path, monkeypatch):
    run = train(tmp_path, lora=False)
    base = run.service.answer(MeasureLoss(None), {})
    assert base.mean == pytest.approx(run.before)
    assert sorted(count - min(base.counts) for count in base.counts) == list(range(len(ANSWERS)))
    assert run.service.answer(MeasureLoss(None), run.weights).mean != pytest.approx(run.before)
    monkeypatch.setattr(run.task, "held_out", None)
    assert run.service.answer(MeasureLoss(None), {}) == base


async def test_a_result_is_measured_after_a_pause_and_survives_a_restart(adapted, tmp_path, monkeypatch):
    monkeypatch.setattr("gossamer.training.chat.examples.ANSWER_TOKENS_MAX", 10)
    monkeypatch.setattr("gossamer.training.chat.examples.ANSWER_S_MAX", 1000)
    disk, history = LocalDisk(tmp_path), history_of()
    mode = Mock(
        weights=AsyncMock(return_value=Weights(adapted.weights, bytes.fromhex(MERGE.weights_hash))),
        initial_weights=AsyncMock(return_value={}),
        record_loss=AsyncMock(),
        measure_result=AsyncMock(return_value=False),
        provenance=lambda _: Provenance(0),
    )
    node = Mock(mode=mode, runtime=Mock(disk=disk), timed_tokens=500, timed_s=200)
    node.spec = adapted.spec
    status = status_of(0, phase="finished", last_merge=replace(MERGE, loss_merged=None))

    async def start(model):
        return ResultRecorder(node, model, history, await read_measurements(disk), ("start", "merged"))

    async def finish(recorder, *, paused=False):
        node.pause.is_active = paused
        now = replace(status, pause=PauseStatus(stage="paused") if paused else None)
        await recorder.measure_final(now)
        return recorder.annotate(now).result

    shown = []
    adapted.service._scorer.progress = lambda text: shown.append(f"{recorder.measured}: {text}")
    adapted.service._scorer._known.clear()
    recorder = await start(OwnModel(adapted.service, ThreadCompute()))
    assert recorder.annotate(status).result is None
    assert (await finish(recorder, paused=True)).verdict == "unmeasured"
    resumed = recorder.annotate(status)
    assert (resumed.measuring, resumed.result) == (True, None)
    assert "still being measured" in status_text(resumed)
    write, while_writing = disk.write_atomic, []

    async def write_and_look(*arguments, **options):
        await write(*arguments, **options)
        while_writing.append(recorder.annotate(status).measuring)

    monkeypatch.setattr(disk, "write_atomic", write_and_look)
    result = await finish(recorder)
    assert set(while_writing) == {True}
    assert result.loss_before == pytest.approx(adapted.before)
    assert result.loss_after == pytest.approx(held_out_loss(adapted.task, {}, None))
    assert result.trained_s == 1800 + 200
    for model in ("the trained model", "the model before training"):
        assert any(re.fullmatch(rf"{model}: scored (\S+) of \1 tokens", each) for each in shown)
    examples = await read_examples(disk)
    assert [ANSWERS[each.question] == each.expected for each in examples] == [True] * 3
    assert any(each.before != each.after for each in examples)

    node.timed_tokens = node.timed_s = 0
    assert await finish(await start(Mock(ask=None))) == result


def test_the_node_can_stop_one_measurement(adapted):
    service = ModelService(adapted.spec, HeldOutScorer(adapted.task), "")
    service.answer(StopMeasuring(1), {})
    with pytest.raises(GossamerError, match="stopped"):
        service.answer(MeasureLoss(None, 1), {})
    assert service.answer(MeasureLoss(None, 2), {}).mean == pytest.approx(adapted.before)


async def test_a_stop_ends_the_answers_for_a_ballot(adapted):
    service = ModelService(adapted.spec, scorer := HeldOutScorer(adapted.task), "")
    model = Mock(ask=AsyncMock(side_effect=lambda request, _: service.answer(request, {})))
    await end_commands_at_stop(Mock(wait_stopping=AsyncMock()), model)
    scorer.progress = Mock()
    with pytest.raises(GossamerError, match="stopped"):
        service.answer(AnswerQuestions(list(ANSWERS)), {})
    scorer.progress.assert_not_called()
    assert service.answer(MeasureLoss(None), {}).mean == pytest.approx(adapted.before)


def test_a_slow_model_gives_fewer_and_shorter_answers(adapted):
    task, clock = adapted.task, itertools.count(step=0.8 * ANSWER_S_MAX).__next__
    chat_format, decoder = ChatFormat(task.pretrained), Decoder(with_weights(task.model, {}))
    decoder.next_logits = Mock(wraps=decoder.next_logits)
    (only,) = answer_held_out(chat_format, decoder, task.held_out_sequences(), clock)
    chat_format.close()
    assert only.answer.endswith(CUT_OFF)
    assert decoder.next_logits.call_count == 1


def test_continuations_are_sampled_reproducibly(tmp_path, monkeypatch):
    monkeypatch.setattr("gossamer.training.chat.examples.ANSWER_TOKENS_MAX", 5)
    model = save_model(tmp_path, "llama")
    pretrained, text = Pretrained.read(tmp_path), "The quick brown fox jumps."
    chat_format = ChatFormat(as_trained(pretrained, context=64, is_new=True, chats=False))
    tokens = np.array([chat_format.prompt([ChatMessage("user", text)], context=64, max_tokens=1).tokens])
    assert chat_format.tokenizer.decode(tokens[0].tolist()) == text
    packed = PackedSequences(tokens[:, :-1], np.arange(tokens.size - 1)[None], tokens[:, 1:])
    written = model.generate(
        torch.tensor(tokens[:, : len("The quick brown fox")]), max_new_tokens=5, do_sample=False
    )
    (only,) = answer_held_out(chat_format, Decoder(model), [packed], lambda: 0)
    (again,) = answer_held_out(chat_format, Decoder(model), [packed], lambda: 0)
    monkeypatch.setattr(Sampling, "varied", lambda self: Sampling(max_new_tokens=5))
    (greedy,) = answer_held_out(chat_format, Decoder(model), [packed], lambda: 0)
    chat_format.close()
    assert only == again != greedy
    assert only.is_continuation
    assert text.replace(" ", "").startswith(
        (only.question + only.expected.removesuffix(CUT_OFF)).replace(" ", "")
    )
    continuation = chat_format.tokenizer.decode(written[0, -5:].tolist())
    assert greedy.answer == continuation.strip("\ufffd ") + CUT_OFF


@pytest.mark.parametrize(
    ("text", "beginning"),
    [("தமிழ் மொழி இனிது", "தமிழ் மொழி"), ("日本語の文章には空白がありません", "日本語の文章")],
    ids=["Tamil", "Japanese"],
)
def test_a_beginning_ends_after_a_word_or_at_least_a_character(text, beginning):
    ((tokens, following),) = _beginnings([(ids := list(text.encode()), ids[1:])], decoded_bytes)
    assert (decoded_bytes(tokens), decoded_bytes(following)) == (beginning, text.removeprefix(beginning))


def decoded_bytes(tokens):
    return bytes(tokens).decode(errors="replace")
