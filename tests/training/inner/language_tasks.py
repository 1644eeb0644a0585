"""Small language tasks and chats to train them on."""

import json
from pathlib import Path

import pytest
import torch

from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.tasks import Task, build_task
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec
from tests.training.tiny_models import POSITIONS


def merging_spec(pretrained: Pretrained, source: str, lora: str) -> RunSpec:
    parameters = sum(torch.Size(shape).numel() for shape in pretrained.shapes().values())
    return parse_run_spec(f"""
name = "tiny-merging"
init = "shared"
[model]
kind = "huggingface"
context = {POSITIONS}
files = "{"cd" * 32}"
files_bytes = 7
parameters = {parameters}
{lora}
[data]
source = "{source}"
held_out_bytes = 4096
[train]
batch = 4
steps = 60
[optimizer]
learning_rate = 0.02
warmup_steps = 0
""")


def merging_task(directory: Path, data: Path, *, lora: str = "", source: str = "text") -> Task:
    pretrained = Pretrained.read(directory)
    return build_task(
        merging_spec(pretrained, source, lora),
        DataLocation(data),
        part=None,
        seed=b"s",
        generator=torch.Generator(),
        device=torch.device("cpu"),
        pretrained=pretrained,
        folder=directory,
    )


@pytest.fixture
def chats(tmp_path: Path) -> Path:
    file = tmp_path / "chats.jsonl"
    with file.open("w") as opened:
        for number in range(300):
            question = {"role": "user", "content": f"file {number}?"}
            answer = {"role": "assistant", "content": f"line {number % 10}"}
            opened.write(json.dumps({"messages": [question, answer]}) + "\n")
    return file
