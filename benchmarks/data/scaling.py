"""Checks that the time and memory for reading records grow at most in proportion to their size.

    python -m benchmarks.data.scaling [--megabytes 50 500] [--cases jsonl json csv tokens]

The cases jsonl, json and csv read ShareGPT lines, one Alpaca array and a question/answer table twice, as a node
does: once to choose the held-out data, and once to feed the tokenizer. The case tokens fills the token cache from
prompts and completions, with a small BPE tokenizer. Each measurement runs in a process of its own, on Linux.
"""

import argparse
import contextlib
import csv
import json
import multiprocessing
import re
import resource
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple, NoReturn

import structlog

from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.read_report import ReadProgress, ReadReport

CASES = {"jsonl": "sharegpt.jsonl", "json": "alpaca.json", "csv": "sheet.csv", "tokens": "completions.jsonl"}
QUESTION_CHARACTERS, ANSWER_CHARACTERS = 200, 600


class Result(NamedTuple):
    cpu_s: float
    peak_mb: float
    silence_s: float
    """The longest wall time without a progress line."""


def pairs(characters: int) -> Iterator[tuple[str, str]]:
    """Yield distinct questions and answers, cut from the standard library, until they total ``characters``."""
    text = Corpus.load("stdlib", None).train[: 4 << 20].tobytes().decode(errors="ignore")
    size = QUESTION_CHARACTERS + ANSWER_CHARACTERS
    for number in range(characters // size):
        start = number * size % (len(text) - size)
        middle = start + QUESTION_CHARACTERS
        yield f"{number}: {text[start:middle]}", text[middle : start + size]


def write_records(case: str, path: Path, characters: int) -> None:
    with path.open("w", encoding="utf-8", newline="") as file:
        if case == "csv":
            table = csv.writer(file)
            table.writerow(("question", "answer"))
            table.writerows(pairs(characters))
        elif case == "json":
            for number, (question, answer) in enumerate(pairs(characters)):
                record = {"instruction": question, "input": "", "output": answer}
                file.write(("," if number else "[") + json.dumps(record))
            file.write("]")
        else:
            for question, answer in pairs(characters):
                turns = [{"from": "human", "value": question}, {"from": "gpt", "value": answer}]
                line = (
                    {"conversations": turns}
                    if case == "jsonl"
                    else {"prompt": question, "completion": answer}
                )
                file.write(json.dumps(line) + "\n")


def measure(path: Path, model: Path | None) -> Result:
    """Read ``path``, and tokenize it if there is a ``model``. Imports are not timed."""
    location = DataLocation(path, cache=path.parent / "tokens")
    encoder = None
    if model is not None:  # These import torch, which would dominate the memory of the other cases.
        from gossamer.training.models.pretrained import Pretrained
        from gossamer.training.tokens.dataset import TokenData
        from gossamer.training.tokens.tokenization import ModelEncoder

        encoder = ModelEncoder(Pretrained.read(model))
    lines_s, began_s = [time.perf_counter()], _cpu_s()

    def note_line(*_: object) -> NoReturn:
        lines_s.append(time.perf_counter())
        raise structlog.DropEvent

    structlog.configure(processors=[note_line])
    if encoder is None:
        data, progress = UserData("jsonl", location, ReadReport()), ReadProgress("second pass")
        for _, passage in data.split(ReadReport()).passages(data.documents(ReadReport())):
            progress.add(len(passage.text))
    else:
        with contextlib.closing(encoder):
            tokens = TokenData.prepare("jsonl", location, encoder, held_out_bytes=32 << 10)
        tokens.batches(part=None, context=1024, batch=1, seed=b"")
    silence_s = max(later - earlier for earlier, later in pairwise([*lines_s, time.perf_counter()]))
    (peak_kib,) = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
    return Result(_cpu_s() - began_s, int(peak_kib) * 1024 / 1e6, silence_s)


def _cpu_s() -> float:
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


def _tokenizer_folder() -> Path:
    from benchmarks.quality.untrained_model import Shape, model_folder

    return model_folder(Shape(vocabulary=8192, context=64, width=32, layers=1, tokenizer_bytes=1 << 20), 0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, nargs="+", default=[50, 500], help="text in the records")
    parser.add_argument("--cases", nargs="+", choices=list(CASES), default=list(CASES))
    options = parser.parse_args()
    print(f"{'case':<8}{'text MB':>8}{'file MB':>9}{'CPU s':>8}{'peak MB':>9}{'longest silence s':>19}")
    for case in options.cases:
        model = _tokenizer_folder() if case == "tokens" else None
        for megabytes in options.megabytes:
            with (
                tempfile.TemporaryDirectory() as folder,
                ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool,
            ):
                write_records(case, path := Path(folder, CASES[case]), megabytes * 10**6)
                result = pool.submit(measure, path, model).result()
                sizes = f"{case:<8}{megabytes:>8}{path.stat().st_size / 1e6:>9.0f}"
            print(f"{sizes}{result.cpu_s:>8.1f}{result.peak_mb:>9.0f}{result.silence_s:>19.1f}", flush=True)


if __name__ == "__main__":
    main()
