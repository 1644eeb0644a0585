"""Compares the figures and the CPU time of ``gossamer eval`` with those of lm-eval, on local files.

    python -m benchmarks.quality.evidence.agreement --lm-eval PATH/OF/lm_eval

Install ``lm_eval[hf]`` in an environment of its own. Both programs compute in fp32, and get the model's own context.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path

from benchmarks.quality.evidence.generated_pairs import swapped_endings
from benchmarks.quality.language.texts import corpus
from gossamer.training.data.evaluation.pairs import read_pairs

LANGUAGE = "it"
LONG_DOCUMENT_PARTS = 6
"""So many of the corpus's documents make one of about 24 KB."""
TEXT_TASK = {
    "output_type": "loglikelihood_rolling",
    "doc_to_target": "{{text}}",
    "metric_list": [{"metric": "bits_per_byte"}],
}
PAIR_TASK = {
    "output_type": "multiple_choice",
    "doc_to_target": 0,
    "doc_to_choice": "{{[sen, wrong_sen]}}",
    "target_delimiter": "",
    "metric_list": [{"metric": "acc"}],
}


def counted_pairs(documents: Sequence[str], folder: Path) -> list[tuple[str, str]]:
    """Return the generated pairs as ``eval`` reads them, because lm-eval would count a repeated one again."""
    records = ({"right": right, "wrong": wrong} for right, wrong in swapped_endings(documents))
    (file := folder / "generated.jsonl").write_text("\n".join(map(json.dumps, records)), encoding="utf-8")
    return read_pairs(file).pairs


def first_bytes(texts: Sequence[str], size: int) -> list[str]:
    sizes = accumulate((len(each.encode()) for each in texts), initial=0)
    return [text for text, before in zip(texts, sizes, strict=False) if before < size]


def write_cases(folder: Path, size: int, pairs: int) -> None:
    """Write each case's records, and its task for lm-eval."""
    documents, step = corpus(LANGUAGE).train, LONG_DOCUMENT_PARTS
    long = ["".join(documents[first : first + step]) for first in range(0, len(documents), step)]
    cases = {
        "short": [{"text": each} for each in first_bytes("".join(documents).splitlines(), size)],
        "long": [{"text": each} for each in first_bytes(long, size)],
        "pairs": [
            {"sen": right, "wrong_sen": wrong} for right, wrong in counted_pairs(documents, folder)[:pairs]
        ],
    }
    for name, records in cases.items():
        file = folder / f"{name}.jsonl"
        file.write_text("".join(json.dumps(each) + "\n" for each in records), encoding="utf-8")
        source = {"dataset_path": "json", "dataset_kwargs": {"data_files": str(file)}, "test_split": "train"}
        task = {"task": name, "doc_to_text": "", **source, **(PAIR_TASK if name == "pairs" else TEXT_TASK)}
        (folder / f"{name}.yaml").write_text(json.dumps(task), encoding="utf-8")


def timed(*command: object) -> tuple[str, float]:
    """Return the output of ``command``, and its CPU seconds."""
    before = sum(os.times()[2:4])
    environment = os.environ | {"GOSSAMER_BASE_PRECISION": "fp32"}
    done = subprocess.run([*map(str, command)], capture_output=True, text=True, env=environment, check=False)
    if done.returncode:
        sys.exit(done.stderr)
    return done.stdout, sum(os.times()[2:4]) - before


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lm-eval", default="lm_eval")
    parser.add_argument("--model", default="EleutherAI/pythia-14m")
    parser.add_argument("--bytes", type=int, default=100_000)
    parser.add_argument("--pairs", type=int, default=500)
    parser.add_argument("--batch-size", default="8", help="lm-eval's, for the short documents and the pairs.")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        write_cases(folder := Path(scratch), options.bytes, options.pairs)
        for case in ("short", "long", "pairs"):
            flag, key, metric = (
                ("--pairs", "accuracy", "acc") if case == "pairs" else ("--data", *["bits_per_byte"] * 2)
            )
            out, our_s = timed(
                *(
                    sys.executable,
                    "-m",
                    "gossamer",
                    "eval",
                    "--model",
                    options.model,
                    flag,
                    folder / f"{case}.jsonl",
                ),
                *("--home", folder / "home", "--device", "cpu", "--json"),
            )
            _, their_s = timed(
                *(
                    options.lm_eval,
                    "--model",
                    "hf",
                    "--model_args",
                    f"pretrained={options.model},dtype=float32",
                ),
                *("--tasks", folder / f"{case}.yaml", "--device", "cpu", "--output_path", folder / case),
                *("--batch_size", 1 if case == "long" else options.batch_size),
            )
            results = json.loads(next((folder / case).rglob("results*.json")).read_bytes())["results"]
            ours, theirs = json.loads(out)[key], results[case][f"{metric},none"]
            print(
                f"{case:6}gossamer {ours:.6f} in {our_s:.1f} s, lm-eval {theirs:.6f} in {their_s:.1f} s",
                flush=True,
            )


if __name__ == "__main__":
    main()
