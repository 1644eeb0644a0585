"""Teaches a model a language, and then the same words in shuffled order, and prints the evidence of both runs.

    python -m benchmarks.quality.evidence.shuffled --language es

Each run is a testnet of one node with the default plan. The pairs and the prose come from text that is not trained.
"""

import argparse
import json
import random
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path

from benchmarks.quality.evidence.generated_pairs import swapped_endings
from benchmarks.quality.language.job import Job
from benchmarks.quality.language.texts import corpus

RUNS = ("ordered", "shuffled")


def shuffled(documents: Sequence[str], seed: int) -> list[str]:
    rng = random.Random(seed)
    return [" ".join(rng.sample(words, len(words))) for words in (each.split(" ") for each in documents)]


def write_records(file: Path, records: Iterable[dict[str, str]]) -> Path:
    file.write_text("".join(json.dumps(each) + "\n" for each in records), encoding="utf-8")
    return file


def gossamer(*arguments: object, check: bool = True) -> None:
    subprocess.run([sys.executable, "-m", "gossamer", *map(str, arguments)], check=check)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="EleutherAI/pythia-14m")
    parser.add_argument("--language", default="es")
    parser.add_argument("--documents", type=int, default=100, help="How many of 4 KB are trained.")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--runs", nargs="+", choices=RUNS, default=RUNS)
    options = parser.parse_args()
    text, model = corpus(options.language), Job(options.model, options.language, 0).folder
    trained, others = text.train[: options.documents], text.train[options.documents :]
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        table = ({"right": right, "wrong": wrong} for right, wrong in swapped_endings(others))
        pairs = write_records(folder / "pairs.jsonl", table)
        prose = write_records(folder / "prose.jsonl", ({"text": each} for each in text.held_out))
        for name in options.runs:
            documents = shuffled(trained, options.seed) if name == "shuffled" else trained
            data = write_records(folder / f"{name}.jsonl", ({"text": each} for each in documents))
            home = folder / name / "node-1"
            job = ("--model", model, "--data", data, "--pairs", pairs, "--seed", options.seed)
            gossamer("testnet", "up", "-n", 1, "--dir", home.parent, "--device", "cpu", *job)
            gossamer("status", "--home", home, check=False)  # It fails because the node has stopped.
            gossamer("eval", "--home", home, "--data", prose, "--pairs", pairs)


if __name__ == "__main__":
    main()
