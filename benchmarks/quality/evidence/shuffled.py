"""Teaches a model a language, and then the same words in shuffled order, and prints the result of both runs.

    python -m benchmarks.quality.evidence.shuffled --language it

The pairs are generated from text that is not trained.
"""

from __future__ import annotations

import argparse
import json
import random
import tempfile
from collections.abc import Sequence
from pathlib import Path

import torch
from msgspec.structs import replace

from benchmarks.quality.evidence.generated_pairs import swapped_endings
from benchmarks.quality.language.job import Job
from benchmarks.quality.language.texts import corpus
from gossamer.node.history.run_history import RunHistory
from gossamer.node.home.folder import Home
from gossamer.node.planning.teaching.token_counts import TokenCounts
from gossamer.node.result.comparison import compare, compare_bits
from gossamer.node.result.report import run_result
from gossamer.node.runs.pair_files import intact_pairs_file
from gossamer.node.shared_data.pinning_pairs import with_pairs
from gossamer.training.data.evaluation.pairs import Pair
from gossamer.training.data.evaluation.sample import Sample
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.language_task import LanguageTask
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained

PAIR_SHARE = 0.2
"""This share of the text only provides the pairs."""


def shuffled(documents: Sequence[str], seed: int) -> list[str]:
    rng = random.Random(seed)
    return [" ".join(rng.sample(words, len(words))) for words in (each.split(" ") for each in documents)]


def teach(job: Job, splits: dict[str, Sequence[str]], pairs: list[Pair], seed: int, folder: Path) -> None:
    (data := folder / "data").mkdir()
    for name, documents in splits.items():
        lines = "".join(json.dumps({"text": text}) + "\n" for text in documents)
        (data / f"{name}.jsonl").write_text(lines, encoding="utf-8")
    home = Home.at(folder / "home")
    spec = with_pairs(replace(job.adapters(rank=16), seed=seed), pairs, DataLocation(data), home)
    location = DataLocation(data, pairs=intact_pairs_file(home, spec))
    task = LanguageTask(
        spec,
        Pretrained.read(job.folder),
        location,
        part=None,
        seed=b"",
        device=torch.device("cpu"),
        folder=job.folder,
    )
    trainer, prose = (
        Trainer(spec, task, run=b"%d" % seed, peer=""),
        Sample(texts=list(corpus(job.language).held_out)),
    )
    initial = trainer.layout.views(trainer.read().clone())
    trainer.run_slice(spec.train.steps)
    both, scorer = (initial, trainer.layout.views(trainer.read())), trainer.scorer
    before, after = map(scorer.with_scores, both)
    for label, text in run_result(spec, compare(before, after), RunHistory()).rows():
        print(f"  {label:8}{text}")
    old, new = (scorer.score(weights, prose, job.context) for weights in both)
    bits = compare_bits(old, new)
    print(
        f"  prose   {bits.before:.4f} bits per byte before, {bits.after:.4f} after, +/- {bits.margin:.4f}",
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="EleutherAI/pythia-14m")
    parser.add_argument("--language", default="it")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    text = corpus(options.language)
    cut = round(PAIR_SHARE * len(text.train))
    pairs, splits = swapped_endings(text.train[:cut]), {"train": text.train[cut:], "valid": text.held_out}
    tokenizer = Pretrained.read(Job(options.model, options.language, 0).folder).open_tokenizer()
    job = Job(options.model, options.language, TokenCounts.of(splits["train"], tokenizer).by_id.total())
    print(f"one epoch of {job.tokens:,} tokens, and {len(pairs):,} generated pairs, such as {pairs[0]}")
    runs = {
        "the text": splits,
        "shuffled words": {name: shuffled(each, options.seed) for name, each in splits.items()},
    }
    for title, each in runs.items():
        print(title)
        with tempfile.TemporaryDirectory() as folder:
            teach(job, {**each}, pairs, options.seed, Path(folder))


if __name__ == "__main__":
    main()
