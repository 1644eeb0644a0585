"""Compares excerpts with a full shuffle, on data that is sorted by topic.

    python -m benchmarks.data.sorted_topics [--seeds 5] [--cases shuffled local streamed compressed]

There are 64 files and 8 topics. A topic is the standard library with its letters rotated, so a model forgets a topic
that it does not see. One tiny GPT reads about 1% of the data. The case ``shuffled`` draws that much from all records
at random. ``streamed`` reads the files as from the hub, and ``compressed`` does so with gzip, which hides their lines.
"""

import argparse
import gzip
import json
import random
import statistics
import string
import tempfile
from dataclasses import replace
from pathlib import Path

import structlog
import torch

from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.data.files.remote import RemoteData, RemoteFile
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.run_spec import spec_from_fields
from gossamer.training.tokens.run_rules import with_run_rules

TOPICS, FILES, RECORDS_PER_FILE, CHARACTERS = 8, 64, 4000, 254
STEPS, BATCH, CONTEXT = 800, 16, 64
CASES = ("shuffled", "local", "streamed", "compressed")


def records(text: str, topic: int, count: int, rng: random.Random) -> list[bytes]:
    letters = string.ascii_lowercase
    text = text.translate(str.maketrans(letters, letters[3 * topic :] + letters[: 3 * topic]))
    starts = (rng.randrange(len(text) - CHARACTERS) for _ in range(count))
    return [json.dumps({"text": text[at : at + CHARACTERS]}).encode() + b"\n" for at in starts]


def location_of(
    case: str, train: list[list[bytes]], validation: bytes, folder: Path, seed: int
) -> DataLocation:
    if case == "shuffled":
        count = round(1.05 * STEPS * BATCH * CONTEXT / CHARACTERS)
        train = [random.Random(seed).sample([line for lines in train for line in lines], count)]
    files = {f"train-{number:02}.jsonl": b"".join(lines) for number, lines in enumerate(train)}
    if case == "compressed":
        files = {f"{name}.gz": gzip.compress(content, 0) for name, content in files.items()}
    files["validation.jsonl"] = validation
    location = DataLocation(folder, cache=folder / ".tokens", may_shard=True)
    if case in ("shuffled", "local"):
        for name, content in files.items():
            (folder / name).write_bytes(content)
        return location
    listed = [
        RemoteFile(
            "train" if name.startswith("train") else "validation", name, len(content), (0, len(content))
        )
        for name, content in files.items()
    ]
    return replace(
        location, remote=RemoteData(b"", listed, lambda name, at, size: files[name][at : at + size])
    )


def final_loss(location: DataLocation, seed: int) -> float:
    fields = {
        "name": "topics",
        "seed": seed,
        "data": {"source": "jsonl"},
        "model": {"layers": 1, "width": 32, "heads": 2, "context": CONTEXT},
        "train": {"steps": STEPS, "batch": BATCH},
    }
    spec = spec_from_fields(fields, origin="")
    trainer = Trainer.build(spec, with_run_rules(location, spec), device="cpu", run=b"%d" % seed)
    while trainer.step < STEPS:
        trainer.run_slice(STEPS - trainer.step)
    return trainer.evaluate()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    options = parser.parse_args()
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    torch.set_num_threads(1)
    corpus, rng = Corpus.load("stdlib", None), random.Random(0)
    text, unseen = (part.tobytes().decode("ascii", "ignore") for part in (corpus.train, corpus.held_out))
    train = [records(text, number * TOPICS // FILES, RECORDS_PER_FILE, rng) for number in range(FILES)]
    validation = b"".join(line for topic in range(TOPICS) for line in records(unseen, topic, 64, rng))
    for case in options.cases:
        losses = []
        for seed in range(options.seeds):
            with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
                losses.append(final_loss(location_of(case, train, validation, Path(folder), seed), seed))
        each = " ".join(f"{loss:.3f}" for loss in losses)
        print(
            f"{case:<11}{statistics.mean(losses):.3f} ± {statistics.stdev(losses):.3f}  ({each})", flush=True
        )


if __name__ == "__main__":
    main()
