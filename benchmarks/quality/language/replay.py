"""Teach a model a language with and without the replay, in equal time, and measure what it keeps.

    python -m benchmarks.quality.language.replay [--model SmolLM2-135M-Instruct] [--languages cs it] [--steps N]
    python -m benchmarks.quality.language.replay --alone

The run with the replay has the spec that the planner writes. The other gets as many more steps as fit into the time
that the replay took, including its writing. Times are those of the CPU. With --alone, only the replay is trained,
which should change nothing. The divergence and the entropy are exact, on the untrained model's answers.
"""

import argparse
import itertools
import math
import random
import statistics
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import numpy as np
import torch
import trio
from huggingface_hub import snapshot_download
from msgspec import UNSET
from msgspec.structs import replace

from benchmarks.quality.language.texts import FOLDER, corpus, file_of
from benchmarks.quality.worth.__main__ import set_up_trials
from gossamer.node.base.base import spec_based_on
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.length import with_warmup_for
from gossamer.node.planning.new_run import plan_run
from gossamer.node.planning.request import DataUsage, LengthRequest, RunRequest
from gossamer.training.chat.chat_check import ChatCheck
from gossamer.training.chat.decoding import without_adapters
from gossamer.training.chat.prompts import ChatFormat
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.language_task import LanguageTask
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.formats.table import BaseDtype
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.streaming.loading import FrozenBase
from gossamer.training.replay.pool import Pool
from gossamer.training.replay.replay import Replay
from gossamer.training.replay.writer import Writer
from gossamer.training.spec.run_spec import RunSpec

MODELS = {
    "SmolLM2-135M-Instruct": "HuggingFaceTB/SmolLM2-135M-Instruct",
    "SmolLM2-135M": "HuggingFaceTB/SmolLM2-135M",
    "pythia-14m": "EleutherAI/pythia-14m",
    "pythia-70m": "EleutherAI/pythia-70m",
    "distilgpt2": "distilbert/distilgpt2",
}
DOCUMENTS = 30
HELD_OUT_BYTES = 8 << 10
ALONE_WRITING_S = 20.0
"""About what a run of 30 steps allows."""

FORMS = (
    "Define {} in one sentence.",
    "Name one use of {}.",
    "Make up a slogan for {}.",
    "Use the words '{}' in a sentence.",
    "Three adjectives for {}, please.",
    "Alive or not alive: {}?",
    "Pick a title for an essay on {}.",
    "State one drawback of {}.",
    "Complete the sentence: I like {} because",
    "Turn this into a question: She saw {}.",
)
TOPICS = (
    "rain",
    "a violin",
    "bread",
    "honey",
    "a bicycle",
    "copper",
    "an owl",
    "wool",
    "a ladder",
    "the sea",
)
QUESTIONS = [form.format(topic) for topic, form in itertools.product(TOPICS, FORMS)]
"""No replayed question begins like any of them."""


class Trial:
    def __init__(self, model: str, language: str, steps: int, seed: int) -> None:
        self._folder = Path(snapshot_download(model, allow_patterns=["*.json", "*.txt", "model.safetensors"]))
        self._data = file_of(corpus(language).train[:DOCUMENTS])
        request = RunRequest(
            name="replay",
            model=str(self._folder),
            data=self._data,
            lora=True,
            length=LengthRequest(steps=steps),
            usage=DataUsage(held_out=0.08),
        )
        planned = plan_run(request, NodeConfig(device="cpu", threads=1), lambda _: None).spec
        planned = replace(planned, seed=seed, data=replace(planned.data, held_out_bytes=HELD_OUT_BYTES))
        self.spec = trio.run(spec_based_on, planned, self._folder)
        self.untrained = self.trainer(self.spec)

    def trainer(self, spec: RunSpec, dtype: BaseDtype = "fp32") -> Trainer:
        task = LanguageTask(
            spec,
            Pretrained.read(self._folder).for_run(spec.model),
            DataLocation(self._data, cache=FOLDER / "tokens"),
            part=None,
            seed=b"%d" % spec.seed,
            device=torch.device("cpu"),
            folder=self._folder,
            frozen=FrozenBase(dtype),
        )
        return Trainer(spec, task, run=b"%d" % spec.seed, peer="")

    def with_replay(self) -> tuple[Trainer, float, float]:
        """Also return the time of the run, and that of a step without a replayed sequence."""
        trainer, plain_s, began_s = self.trainer(self.spec), [], time.process_time()
        assert isinstance(trainer.task, LanguageTask)
        with tempfile.TemporaryDirectory() as folder:
            seed = b"%d" % self.spec.seed
            replay = trainer.replay = Replay(self.spec, trainer.task, Path(folder), seed, time.process_time)
            for step in range(self.spec.train.steps):
                step_began_s = time.process_time()
                trainer.run_slice(1)
                if not replay.sequences(step):
                    plain_s.append(time.process_time() - step_began_s)
        seconds = time.process_time() - began_s
        print(f"writing {replay.pool.tokens:,} tokens took {replay.pool.seconds / seconds:.1%} of the run")
        return trainer, seconds, statistics.median(plain_s)

    def with_replay_alone(self) -> Trainer:
        """Each step has one replayed sequence instead of the text."""
        trainer, rng = self.trainer(self.spec), random.Random(self.spec.seed)
        task = trainer.task
        assert isinstance(task, LanguageTask)
        with tempfile.TemporaryDirectory() as folder:
            pool = Pool(Path(folder))
            writer = Writer(task, pool, 1, b"%d" % self.spec.seed, time.process_time)
            list(writer.passes(ALONE_WRITING_S))
            with patch.object(task, "batch_of", lambda _: task.as_batch(pool.sample(rng))):
                trainer.run_slice(self.spec.train.steps)
        return trainer

    def without_replay(self, steps: int) -> tuple[Trainer, float]:
        spec = with_warmup_for(replace(self.spec, data=replace(self.spec.data, replay=UNSET)), steps)
        trainer, began_s = self.trainer(spec), time.process_time()
        trainer.run_slice(steps)
        return trainer, time.process_time() - began_s

    def figures(self, trainer: Trainer, check: ChatCheck | None) -> str:
        losses = trainer.document_losses()
        text = f"loss on the language {losses.mean:.4f}, on general text {losses.mixed[-1].mean:.4f}"
        if check is None:
            return text
        outcomes = check.outcomes(trainer.layout.views(trainer.read()))
        return f"{text}; {drift(trainer, check)}; {outcomes.count('ends')} of {len(outcomes)} answers end"

    def chat_check(self, questions: int) -> ChatCheck | None:
        task = self.untrained.task
        assert isinstance(task, LanguageTask)
        if not task.chats:
            return None
        with closing(ChatFormat(task.described)) as chat_format:
            return ChatCheck(chat_format, task.model, QUESTIONS[:questions])


@torch.inference_mode()
def drift(trainer: Trainer, check: ChatCheck) -> str:
    model, base, sums = trainer.task.model, without_adapters(trainer.task.model), []
    for answer in check.former_answers():
        tokens, is_answer = torch.from_numpy(answer.tokens).long(), answer.targets[0] != IGNORE_INDEX
        old, new = (each[0, is_answer].log_softmax(1) for each in (base(tokens).logits, model(tokens)))
        terms = old.exp() * (old - new), -old.exp() * old, -new.exp() * new
        sums.append([len(old), *(float(each.sum()) for each in terms)])
    counts, *totals = np.array(sums).T
    divergence, before, after = (each.sum() / counts.sum() for each in totals)
    error = np.linalg.norm(totals[0] - divergence * counts) / counts.sum()
    return f"KL divergence {divergence:.4f} +/- {2 * error:.4f}, entropy from {before:.3f} to {after:.3f}"


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--model", choices=MODELS, default="SmolLM2-135M-Instruct")
    parser.add_argument("--languages", nargs="+", default=["cs", "it"], help="the defaults were chosen on cs")
    parser.add_argument("--steps", type=int, default=60)
    parser.add_argument("--questions", type=int, default=len(QUESTIONS))
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--alone", action="store_true", help="train only on the replay")
    arguments = parser.parse_args(argv)
    set_up_trials()
    trials = {
        each: Trial(MODELS[arguments.model], each, arguments.steps, arguments.seed)
        for each in arguments.languages
    }
    check, equal_steps = next(iter(trials.values())).chat_check(arguments.questions), {}
    if arguments.alone and check:
        print(drift(next(iter(trials.values())).with_replay_alone(), check))
        return
    for language, trial in trials.items():
        print(f"{language}, untrained: {trial.figures(trial.untrained, check)}")
        trainer, seconds, step_s = trial.with_replay()
        equal_steps[language] = math.ceil(seconds / step_s)
        print(
            f"{language}, with replay, {trainer.tokens:,} tokens in {seconds:.0f} s: {trial.figures(trainer, check)}"
        )
    for language, trial in reversed(trials.items()):
        trainer, seconds = trial.without_replay(equal_steps[language])
        figures = trial.figures(trainer, check)
        print(f"{language}, without, {trainer.tokens:,} tokens in {seconds:.0f} s: {figures}")


if __name__ == "__main__":
    main()
