"""Helpers for real nodes whose plan changes."""

import json
import re
from pathlib import Path

import trio

from gossamer.node.runs.past_runs import past_run
from tests.process.public_run import output_of
from tests.process.swarm import WAIT_S_MAX
from tests.training.tiny_models import save_model

STEPS = 200


def write_text(file, word, count):
    lines = (json.dumps({"text": f"{word} {number} is in room {number % 7}"}) for number in range(count))
    file.write_text("\n".join(lines))


def have_merged(nodes, status):
    members = status.contributions.members if status.contributions else ()
    return {each.peer for each in members if each.share > 0} >= {node.peer for node in nodes}


def spec_of(node):
    return past_run(node.home, node.home.remembered_run()).spec


async def stop(node):
    node.process.terminate()
    assert await trio.to_thread.run_sync(node.process.wait, WAIT_S_MAX) == 0


async def plan(founder, public):
    Path("text").mkdir(exist_ok=True)
    write_text(Path("text/first.jsonl"), "file", 2000)
    save_model(Path("model"), "llama")
    options = ("--model=model", "--lora", "--data=text", "--share-data", "--context=32", f"--steps={STEPS}")
    await output_of(founder, "train", "new", "run.toml", "--name=tales", *options, *public)
    text = re.sub(r"(?m)^batch = \d+$", "batch = 2", Path("run.toml").read_text())
    text = re.sub(r"(?m)^(replay|measure_forgetting) = .*$", "", text)  # They would take most of the time.
    Path("run.toml").write_text(re.sub(r"(?m)^every_steps = \d+$", "every_steps = 10", text))


def has_text(node, word):
    files = filter(Path.is_file, node.home.runs_folder.rglob("*"))
    return any(f"{word} 1".encode() in each.read_bytes() for each in files)
