"""Static checks of the Dockerfile: it can be built from this repository, and it runs the node unprivileged."""

import json
import re
import shlex
import subprocess
from dataclasses import dataclass, field
from fnmatch import fnmatch
from pathlib import Path

import pytest

from gossamer.cli.main import app
from tests.sources import FOLDERS, ROOT


@dataclass
class Stage:
    """A build stage: one FROM instruction and the steps that follow it."""

    base: str
    name: str
    steps: list[tuple[str, str]] = field(default_factory=list)

    def all(self, instruction: str) -> list[str]:
        """Return the arguments of every ``instruction`` step, in order."""
        return [arguments for name, arguments in self.steps if name == instruction]

    def index(self, instruction: str, part: str = "") -> int:
        """Return the position of the first ``instruction`` step that contains ``part``."""
        return next(i for i, (name, text) in enumerate(self.steps) if name == instruction and part in text)


@pytest.fixture
def stages() -> list[Stage]:
    """The Dockerfile's stages, with comments removed and continuation lines joined."""
    lines = [line for line in (ROOT / "Dockerfile").read_text().splitlines() if not line.startswith("#")]
    parsed: list[Stage] = []
    for line in "\n".join(lines).replace("\\\n", " ").splitlines():
        instruction, _, arguments = line.strip().partition(" ")
        if instruction == "FROM":
            base, _, name = arguments.partition(" AS ")
            parsed.append(Stage(base, name))
        elif instruction:
            parsed[-1].steps.append((instruction, arguments.strip()))
    return parsed


def sent_to_docker(path: str) -> bool:
    """Return whether .dockerignore lets ``path`` into the build context. The last matching line wins."""
    sent = True
    for line in (ROOT / ".dockerignore").read_text().splitlines():
        if line and not line.startswith("#"):
            pattern = line.removeprefix("!").removeprefix("**/")
            if fnmatch(path, pattern) or fnmatch(path.split("/")[-1], pattern):
                sent = line.startswith("!")
    return sent


def test_copied_files_exist_and_are_in_the_build_context(stages: list[Stage]) -> None:
    build, image = stages
    copied = [source for step in build.all("COPY") for source in shlex.split(step)[:-1]]
    build_files = re.findall(r"scripts/\S+", (ROOT / "MANIFEST.in").read_text())
    assert {*FOLDERS.values(), *build_files} <= set(copied)
    for source in copied:
        assert (ROOT / source).exists(), source
        assert sent_to_docker(source), source
    assert image.all("COPY") == [f"--from={build.name} /opt/gossamer /opt/gossamer"]


@pytest.mark.parametrize(
    "path", [".git", ".venv", "swarm", "tests", "identity.key", "model.safetensors", "quality"]
)
def test_other_files_are_excluded_from_the_build_context(path: str) -> None:
    assert not sent_to_docker(path)


def test_versions_are_pinned(stages: list[Stage]) -> None:
    build, image = stages
    installs = [step for step in build.all("RUN") if "pip install" in step]
    assert len(installs) == 3
    assert all("-c constraints.txt" in step for step in installs)
    assert re.fullmatch(r"python:3\.\d+-slim-\w+", build.base)
    assert image.base == build.base


@pytest.mark.parametrize(
    ("accelerator", "expected"), [("cpu", "whl/cpu"), ("cuda", ""), ("tpu", "cpu or cuda")]
)
def test_build_argument_selects_the_torch_build(
    stages: list[Stage], tmp_path: Path, accelerator: str, expected: str
) -> None:
    """Run the real build step with a fake pip that prints its arguments."""
    build, _ = stages
    assert build.all("ARG") == ["ACCELERATOR=cpu"]
    (step,) = [step for step in build.all("RUN") if "torch==" in step]
    pip = tmp_path / "pip"
    pip.write_text('#!/bin/sh\necho "$PIP_EXTRA_INDEX_URL" "$@"\n')
    pip.chmod(0o755)
    result = subprocess.run(
        ["sh", "-c", step],
        cwd=ROOT,
        env={"PATH": f"{tmp_path}:/usr/bin:/bin", "ACCELERATOR": accelerator},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (result.returncode == 0) == (accelerator in ("cpu", "cuda"))
    assert expected in result.stdout + result.stderr
    assert result.returncode or re.search(r"install -c constraints.txt torch==\d", result.stdout)


def test_node_runs_unprivileged_with_its_home_in_a_volume(stages: list[Stage]) -> None:
    image = stages[-1]
    assert image.all("USER") == ["gossamer"]
    assert image.all("VOLUME") == ["/data"]
    assert image.index("RUN", "install -d -m 0700 -o gossamer") < image.index("VOLUME")
    assert image.index("RUN", "useradd") < image.index("USER") < image.index("ENTRYPOINT")
    assert "GOSSAMER_HOME=/data" in image.all("ENV")[0]


def test_entrypoint_and_health_check_use_existing_commands(stages: list[Stage]) -> None:
    image = stages[-1]
    (check,) = image.all("HEALTHCHECK")
    health = json.loads(check.partition(" CMD ")[2])
    start = json.loads(image.all("ENTRYPOINT")[0]) + json.loads(image.all("CMD")[0])
    assert health[:2] == ["gossamer", "status"]
    assert start == ["gossamer", "run"]
    commands = {command.name for command in app.registered_commands}
    assert {health[1], start[1]} <= commands
