"""Measures ``gossamer run --model`` from the command to its first step, for files of different sizes.

    python -m benchmarks.data.first_step [--conversations 20000 1000000]

The model is tiny, so the time is that of imports, planning and data. Time and memory include all child processes.
"""

import argparse
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import psutil
import trio

from benchmarks.data.scaling import ANSWER_CHARACTERS, QUESTION_CHARACTERS, pairs
from benchmarks.quality.untrained_model import Shape, model_folder
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import ask
from gossamer.node.home.creation import prepare_home
from gossamer.node.home.folder import Home
from gossamer.node.status import NodeStatus

POLL_S, WAIT_S_MAX = 0.25, 3600
TEMPLATE = (
    "{% for m in messages %}{{ m.role }}:\n{{ m.content }}<|endoftext|>{% endfor %}"
    "{% if add_generation_prompt %}assistant:\n{% endif %}"
)


def write_conversations(path: Path, count: int) -> None:
    with path.open("w", encoding="utf-8") as file:
        for question, answer in pairs(count * (QUESTION_CHARACTERS + ANSWER_CHARACTERS)):
            turns = [{"role": "user", "content": question}, {"role": "assistant", "content": answer[:330]}]
            file.write(json.dumps({"messages": turns}) + "\n")


def measure(arguments: list[str], folder: Path, has_stepped: Callable[[], bool]) -> str:
    """Run Python until ``has_stepped()``, and return its wall time, CPU time and peak resident memory."""
    environment = os.environ | {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "HF_HOME": str(folder / "hf")}
    began_s, cpu_s, peak = time.perf_counter(), dict[int, float](), 0
    with (folder / "log").open("wb") as log:
        process = psutil.Popen(
            [sys.executable, *arguments],
            cwd=folder,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=log,
            stderr=log,
        )
    try:
        while not has_stepped():
            if process.poll() is not None or time.perf_counter() > began_s + WAIT_S_MAX:
                raise SystemExit((folder / "log").read_text("utf-8")[-2000:])
            with contextlib.suppress(psutil.NoSuchProcess):
                family = [process, *process.children(recursive=True)]
                cpu_s |= {each.pid: sum(each.cpu_times()[:2]) for each in family}
                peak = max(peak, sum(each.memory_info().rss for each in family))
            time.sleep(POLL_S)
        return (
            f"{time.perf_counter() - began_s:.0f} s, {sum(cpu_s.values()):.0f} s of CPU, {peak / 1e6:,.0f} MB"
        )
    finally:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
        process.communicate()


def with_gossamer(model: Path, data: Path) -> str:
    prepare_home(home := Home.at(data.parent / "home"))
    home.config_file.write_text("lan = false\nupnp = false\n", "utf-8")

    def has_stepped() -> bool:
        with contextlib.suppress(GossamerError):
            return (
                trio.run(
                    partial(ask, home.control_socket, "status", result_type=NodeStatus, timeout_s=5)
                ).step
                > 0
            )
        return False

    options = [
        "--home",
        "home",
        "--model",
        str(model),
        "--data",
        str(data),
        "--listen",
        "/ip4/127.0.0.1/tcp/0",
    ]
    return measure(["-m", "gossamer", "run", *options], data.parent, has_stepped)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--conversations", type=int, nargs="*", default=[20_000, 200_000, 1_000_000])
    options = parser.parse_args()
    model = model_folder(Shape(vocabulary=8192, context=512, width=32, layers=1, tokenizer_bytes=1 << 20), 0)
    (model / "chat_template.jinja").write_text(TEMPLATE, "utf-8")
    for count in options.conversations:
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            write_conversations(data := Path(folder, "chats.jsonl"), count)
            print(
                f"{count:>10,} in {data.stat().st_size / 1e6:3.0f} MB: {with_gossamer(model, data)}",
                flush=True,
            )


if __name__ == "__main__":
    main()
