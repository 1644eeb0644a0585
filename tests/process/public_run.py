"""A tiny public run with shared data, and commands for its nodes."""

import re
from functools import partial
from pathlib import Path
from typing import Any

import trio

from tests.node.downloads.dataset_hub import records
from tests.process.single_node import SingleNode
from tests.process.swarm import ENDLESS, gossamer

NAME = "lighthouse"
TINY = {"layers": 1, "width": 32, "heads": 2, "batch": 2}


async def attempt(node: SingleNode, *arguments: str | Path) -> Any:
    variables = () if node.home_option else node.variables
    command = partial(gossamer, *arguments, *node.home_option, variables=variables)
    return await trio.to_thread.run_sync(command)


async def output_of(node: SingleNode, *arguments: str | Path) -> str:
    done = await attempt(node, *arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


async def write_spec(founder: SingleNode, file: Path, data: Path) -> None:
    data.write_text("".join(records(f"topic{number}") for number in range(100)))
    options = ("--name", NAME, "--public", "--data", data, "--share-data", "--context", "32")
    await output_of(founder, "train", "new", file, *options, "--steps", str(ENDLESS))
    text = file.read_text()
    for key, value in TINY.items():
        text = re.sub(rf"(?m)^{key} = \d+$", f"{key} = {value}", text)
    file.write_text(text + "\n[exchange]\nevery_steps = 10\n")
