"""Measures the time and memory with which a plan checks a corpus, of which a tenth is planted copies.

    python -m benchmarks.data.corpus_check [--megabytes 200 2000] [--layouts text jsonl files]

The corpus has 20,000 texts in a script of two bytes per letter. Each measurement has its own process, on Linux.
"""

import argparse
import json
import multiprocessing
import re
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from gossamer.node.planning.data_files import inspect_data
from gossamer.training.data.batches.corpus import Corpus

LAYOUTS = ("text", "jsonl", "files")
TEXTS, COPIES = 20_000, 2_000
CYRILLIC = {ord("a") + number: 0x430 + number for number in range(26)}


def texts(size: int) -> Iterator[str]:
    source = (
        Corpus.load("stdlib", None).train[: 4 << 20].tobytes().decode(errors="ignore").translate(CYRILLIC)
    )
    characters = size // TEXTS * len(source) // len(source.encode())
    for number in (count % (TEXTS - COPIES) for count in range(TEXTS)):
        start = number * characters % (len(source) - characters)
        yield f"Text {number}\n{source[start : start + characters]}.\n"


def write_corpus(layout: str, folder: Path, size: int) -> None:
    if layout == "files":
        for number, text in enumerate(texts(size)):
            (folder / f"{number}.txt").write_text(text, "utf-8")
        return
    with (folder / ("corpus.jsonl" if layout == "jsonl" else "corpus.txt")).open(
        "w", encoding="utf-8"
    ) as file:
        for text in texts(size):
            record = json.dumps({"text": text}, ensure_ascii=False) if layout == "jsonl" else None
            file.write(f"{record}\n" if record else f"{text}<|endoftext|>\n")


def measure(folder: Path) -> tuple[float, float, int]:
    """Return the CPU seconds, the peak memory in MB, and the copies found. Imports are not timed."""
    began_s = time.process_time()
    facts = inspect_data(folder).corpus
    assert facts
    (peak_kib,) = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
    copies = facts.identical_files + (facts.identical_texts or 0)
    return time.process_time() - began_s, int(peak_kib) * 1024 / 1e6, copies


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, nargs="+", default=[200, 2000])
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=LAYOUTS)
    options = parser.parse_args()
    print(f"{'layout':<8}{'MB':>6}{'CPU s':>8}{'peak MB':>9}{f'copies of {COPIES}':>16}")
    for layout in options.layouts:
        for megabytes in options.megabytes:
            with (
                tempfile.TemporaryDirectory() as folder,
                ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool,
            ):
                write_corpus(layout, Path(folder), megabytes * 10**6)
                cpu_s, peak_mb, copies = pool.submit(measure, Path(folder)).result()
            print(f"{layout:<8}{megabytes:>6}{cpu_s:>8.1f}{peak_mb:>9.0f}{copies:>16}", flush=True)


if __name__ == "__main__":
    main()
