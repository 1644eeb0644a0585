"""Teach a chat model a language with and without the replay, and measure what it keeps.

    python -m benchmarks.quality.language.replay [--languages cs it] [--runs with without] [--steps N] [--seed N]

The spec is the planner's, with steps of 1,024 tokens and a context of 128. What the model keeps is measured on the
untrained model's greedy answers to questions that the replay lacks. Margins are two standard errors.
"""

import argparse
import itertools
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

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
from gossamer.node.planning.new_run import plan_run
from gossamer.node.planning.request import DataUsage, LengthRequest, RunRequest
from gossamer.training.chat.decoding import Decoder, without_adapters
from gossamer.training.chat.lockstep import Writing
from gossamer.training.chat.many_answers import Writer, prompt_of
from gossamer.training.chat.prompts import ChatFormat
from gossamer.training.chat.sampling import Sampling
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.language_task import LanguageTask
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.formats.table import BaseDtype
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.streaming.loading import FrozenBase
from gossamer.training.replay.replay import Replay
from gossamer.training.spec.run_spec import RunSpec

MODELS = {
    "SmolLM2-135M-Instruct": "HuggingFaceTB/SmolLM2-135M-Instruct",
    "SmolLM2-135M": "HuggingFaceTB/SmolLM2-135M",
    "pythia-14m": "EleutherAI/pythia-14m",
    "pythia-70m": "EleutherAI/pythia-70m",
    "distilgpt2": "distilbert/distilgpt2",
}
DOCUMENTS = 50
HELD_OUT_BYTES = 6 << 10
CONTEXT, STEP_TOKENS, ANSWER_TOKENS = 128, 1024, 80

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
ASKED = [
    *("Why is the sky blue?", "Name three things to pack for a hike.", "Explain photosynthesis to a child."),
    *("Suggest a dinner for two.", "Describe how a bicycle works.", "Where should a tourist go in Japan?"),
    *("Compose a poem on rain.", "Should I learn the violin or the piano?", *QUESTIONS[::13]),
]


class Trial:
    def __init__(self, model: str, language: str, steps: int, seed: int, context: int | None = None) -> None:
        self._folder = Path(snapshot_download(model, allow_patterns=["*.json", "*.txt", "model.safetensors"]))
        self._data = file_of(corpus(language).train[:DOCUMENTS])
        request = RunRequest(
            name="replay",
            model=str(self._folder),
            data=self._data,
            lora=True,
            length=LengthRequest(steps=steps),
            usage=DataUsage(held_out=0.08, context=context),
        )
        planned = plan_run(request, NodeConfig(device="cpu", threads=1), lambda _: None).spec
        planned = replace(planned, seed=seed, data=replace(planned.data, held_out_bytes=HELD_OUT_BYTES))
        self.spec = trio.run(spec_based_on, planned, self._folder)
        self.untrained = self.trainer(self.spec)

    def trainer(self, spec: RunSpec, dtype: BaseDtype = "fp32", plan: MemoryPlan | None = None) -> Trainer:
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
        return Trainer(spec, task, plan, run=b"%d" % spec.seed, peer="")

    def trained(self, dtype: BaseDtype, *, has_replay: bool) -> Trainer:
        spec = replace(self.spec, train=replace(self.spec.train, batch=STEP_TOKENS // CONTEXT))
        spec = spec if has_replay else replace(spec, data=replace(spec.data, replay=UNSET))
        plan = (
            MemoryPlan(dtype, "bf16", rows=4, has_frozen_base=True, device="cpu") if dtype == "bf16" else None
        )
        trainer, began_s = self.trainer(spec, dtype, plan), time.process_time()
        assert isinstance(trainer.task, LanguageTask)
        with tempfile.TemporaryDirectory() as folder:
            replay = Replay(spec, trainer.task, Path(folder), b"%d" % spec.seed, time.process_time)
            trainer.replay = replay if has_replay else None
            trainer.run_slice(spec.train.steps)
        print(
            f"{trainer.tokens:,} tokens and a replay of {spec.replay_share:.0%}: {time.process_time() - began_s:.0f} s,"
            f" of which {replay.pool.seconds:.0f} s for writing {replay.pool.tokens:,} tokens"
        )
        return trainer

    def former_answers(self, questions: Sequence[str]) -> list[Writing]:
        task = self.untrained.task
        assert isinstance(task, LanguageTask)
        with closing(ChatFormat(task.described)) as chat_format:
            prompts = [prompt_of(chat_format, each) for each in questions]
        writer = Writer(
            chat_format.tokenizer, Sampling(ends=frozenset(prompts[0].stop_tokens)), ANSWER_TOKENS
        )
        return writer.answers(Decoder(without_adapters(task.model)), prompts, lambda _: None)


@torch.inference_mode()
def drift(trainer: Trainer, answers: Sequence[Writing]) -> str:
    model, base, sums = trainer.task.model, without_adapters(trainer.task.model), []
    for answer in answers:
        tokens, start = torch.tensor([answer.whole]), answer.start
        old, new = (each[0, start - 1 : -1].log_softmax(1) for each in (base(tokens).logits, model(tokens)))
        terms = (old - new).gather(1, tokens[0, start:, None]), -old.exp() * old, -new.exp() * new
        sums.append([len(old), *(float(each.sum()) for each in terms)])
    counts, *totals = np.array(sums).T
    rise, before, after = (each.sum() / counts.sum() for each in totals)
    error = np.linalg.norm(totals[0] - rise * counts) / counts.sum()
    return (
        f"the loss on former answers rose by {rise:.3f} +/- {2 * error:.3f},"
        f" and the entropy from {before:.3f} to {after:.3f} ({after / before - 1:+.1%})"
    )


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--model", default=MODELS["SmolLM2-135M-Instruct"])
    parser.add_argument("--languages", nargs="+", default=["cs", "it"], help="the defaults were chosen on cs")
    parser.add_argument("--runs", nargs="+", choices=["with", "without"], default=["with", "without"])
    parser.add_argument("--dtype", choices=["fp32", "bf16"], default="fp32", help="of the training")
    parser.add_argument("--steps", type=int, default=60)
    parser.add_argument("--seed", type=int, default=2)
    arguments = parser.parse_args(argv)
    set_up_trials()
    for language in arguments.languages:
        trial = Trial(arguments.model, language, arguments.steps, arguments.seed, CONTEXT)
        judge = trial.untrained
        before, answers = judge.document_losses().mean, trial.former_answers(ASKED)
        for run in arguments.runs:
            judge.write(trial.trained(arguments.dtype, has_replay=run == "with").read())
            gain = before - judge.document_losses().mean
            print(
                f"{language}, {run} replay: its loss fell from {before:.3f} by {gain:.3f}; {drift(judge, answers)}"
            )


if __name__ == "__main__":
    main()
