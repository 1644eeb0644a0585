"""Checks that the chat check reports a model that loops in one language, and not one that was merely taught it.

    python -m benchmarks.quality.evidence.looping [--model NAME] [--language it]

One set of adapters is trained on the language's text. Another learns to answer its sentences with one repeated word,
while every other step rehearses the model's own English answers. The check asks about other text than both have read.
"""

import argparse
import itertools
import json
import tempfile
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import torch
import trio
from huggingface_hub import snapshot_download

from benchmarks.quality.language.replay import QUESTIONS
from benchmarks.quality.language.texts import corpus, file_of
from gossamer.node.base.base import spec_based_on
from gossamer.node.result.chat_report import TAUGHT, chat_verdict, counts_text
from gossamer.node.result.comparison import ChatComparison
from gossamer.training.chat.chat_check import ChatCheck
from gossamer.training.chat.prompts import ChatFormat
from gossamer.training.chat.taught_questions import messages_in
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.language_task import LanguageTask
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import parse_run_spec

SPEC = """
name = "looping"
init = "shared"
model = {{ kind = "huggingface", context = 128, lora = {{ rank = 16 }} }}
data.source = "jsonl"
train = {{ steps = {steps}, batch = 1, precision = "fp32" }}
optimizer = {{ kind = "adamw", learning_rate = 3e-4, warmup_steps = 2 }}
"""
STEPS, REHEARSED = 24, 8


def trainer_on(data: Path, model: Path) -> tuple[Trainer, LanguageTask]:
    spec = trio.run(spec_based_on, parse_run_spec(SPEC.format(steps=STEPS)), model)
    files, cpu = Pretrained.read(model).for_run(spec.model), torch.device("cpu")
    task = LanguageTask(spec, files, DataLocation(data), part=None, seed=b"1", device=cpu, folder=model)
    return Trainer(spec, task, run=b"1", peer=""), task


def looping_weights(model: Path, texts: list[str]) -> dict[str, torch.Tensor]:
    sentences = list(dict.fromkeys(messages_in(texts)))[:200]
    records = [{"question": each, "answer": f"{max(each.split(), key=len)}. " * 12} for each in sentences]
    with tempfile.TemporaryDirectory() as folder:
        (file := Path(folder, "loops.jsonl")).write_text(
            "\n".join(map(json.dumps, records)), encoding="utf-8"
        )
        trainer, task = trainer_on(file, model)
    with closing(ChatFormat(task.described)) as chat_format:
        english = list(ChatCheck(chat_format, task.model, QUESTIONS[::11][:REHEARSED]).former_answers())
    for answer in itertools.islice(itertools.cycle(english), STEPS // 2):
        trainer.run_slice(1)
        with patch.object(task, "batch_of", return_value=task.as_batch(answer)):
            trainer.run_slice(1)
    return trainer.layout.views(trainer.read())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--language", default="it")
    options = parser.parse_args()
    model = Path(snapshot_download(options.model, allow_patterns=["*.json", "*.txt", "model.safetensors"]))
    texts = corpus(options.language)
    trainer, task = trainer_on(file_of(texts.train[:10]), model)
    with closing(ChatFormat(task.described)) as chat_format:
        check = ChatCheck(chat_format, task.model, taught=messages_in(texts.held_out))
    before = trainer.scorer.chat_scores(check, trainer.layout.views(trainer.read()))

    def report(name: str, weights: dict[str, torch.Tensor]) -> None:
        chat = ChatComparison.of(before, trainer.scorer.chat_scores(check, weights))
        assert chat.taught is not None
        counts = counts_text(chat, "in English"), counts_text(chat.taught, TAUGHT)
        print(
            f"{name}: {chat_verdict(chat)}; {'; '.join(counts)}; drift {chat.former_answers.change:+.3f}",
            flush=True,
        )

    trainer.run_slice(STEPS)
    report("taught", trainer.layout.views(trainer.read()))
    report("looping", looping_weights(model, list(texts.train[:10])))


if __name__ == "__main__":
    main()
