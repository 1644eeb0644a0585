"""How long torchft and hivemind take to average as many values, on the same machine.

Owns an environment for each, made the first time, for what they ask for does not go together. hivemind encrypts what it
sends; torchft does not, nor does it go on without the process that brings replicas together.
"""

from __future__ import annotations

import json
import subprocess
import sys
import venv
from collections.abc import Sequence
from pathlib import Path

import torch

from gossamer.cli.testnet.node_process import free_ports

PACKAGES = {
    "torchft": (
        "torchft-nightly",
        "numpy",
        "opentelemetry-sdk==1.39",
        "opentelemetry-exporter-otlp-proto-http==1.39",
    ),
    "hivemind": ("hivemind",),
}
PROGRAMS = Path(__file__).parent / "rivals"
RUN_S_MAX = 300.0


def averaging_s(name: str, environments: Path, *, nodes: int, values: int, rounds: int) -> tuple[float, ...]:
    """Seconds of each round among ``nodes``, of the slowest; the first round, which connects them, is not counted."""
    python = _environment(environments / name, PACKAGES[name])
    match name:
        case "torchft":
            each = _torchft(python, nodes, values, rounds + 1)
        case _:
            each = [
                _output(
                    [str(python), str(PROGRAMS / "hivemind_peers.py"), *map(str, (nodes, values, rounds + 1))]
                )
            ]
    return tuple(max(of) for of in zip(*map(json.loads, each), strict=True))[1:]


def _torchft(python: Path, nodes: int, values: int, rounds: int) -> Sequence[str]:
    (port,) = free_ports(1)
    where = f"127.0.0.1:{port}"
    # A quorum of all, or the first ones would begin without the rest.
    words = [str(python.parent / "torchft_lighthouse"), "--bind", where, "--min_replicas", str(nodes)]
    lighthouse = subprocess.Popen([*words, "--quorum_tick_ms", "50"], stdout=-3, stderr=-3)
    replicas = [
        subprocess.Popen(
            [python, PROGRAMS / "torchft_replica.py", f"http://{where}", *map(str, (number, values, rounds))],
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        for number in range(nodes)
    ]
    try:
        return [replica.communicate(timeout=RUN_S_MAX)[0] for replica in replicas]
    finally:
        for process in (*replicas, lighthouse):
            process.kill()


def _output(words: Sequence[str]) -> str:
    done = subprocess.run(
        words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True, timeout=RUN_S_MAX, check=True
    )
    return done.stdout


def _environment(folder: Path, packages: Sequence[str]) -> Path:
    """Its Python."""
    python = folder / "bin" / "python"
    if not (folder / "complete").exists():
        print(f"installing {packages[0]} into {folder}", file=sys.stderr, flush=True)
        venv.create(folder, with_pip=True)
        install = [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        # torch by itself, so that it is the build that this one is.
        for wanted in ([f"torch=={torch.__version__.partition('+')[0]}"], packages):
            subprocess.run([*install, *wanted], check=True)
        (folder / "complete").touch()
    return python
