"""Measures how long torchft and hivemind take to average the same number of values on the same machine.

Each gets its own virtual environment on first use, because their dependencies conflict. hivemind encrypts its
traffic. torchft does not, and it depends on a central lighthouse process.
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
    """Return the slowest node's time for each round. The first round opens connections and is excluded."""
    python = _environment(environments / name, PACKAGES[name])
    match name:
        case "torchft":
            outputs = _torchft(python, nodes, values, rounds + 1)
        case _:
            outputs = [
                _output(
                    [str(python), str(PROGRAMS / "hivemind_peers.py"), *map(str, (nodes, values, rounds + 1))]
                )
            ]
    return tuple(max(times) for times in zip(*map(json.loads, outputs), strict=True))[1:]


def _torchft(python: Path, nodes: int, values: int, rounds: int) -> Sequence[str]:
    (port,) = free_ports(1)
    address = f"127.0.0.1:{port}"
    # Require all replicas in the quorum, or the first ones would start without the rest.
    command = [str(python.parent / "torchft_lighthouse"), "--bind", address, "--min_replicas", str(nodes)]
    lighthouse = subprocess.Popen([*command, "--quorum_tick_ms", "50"], stdout=-3, stderr=-3)
    replicas = [
        subprocess.Popen(
            [
                python,
                PROGRAMS / "torchft_replica.py",
                f"http://{address}",
                *map(str, (number, values, rounds)),
            ],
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


def _output(command: Sequence[str]) -> str:
    done = subprocess.run(
        command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True, timeout=RUN_S_MAX, check=True
    )
    return done.stdout


def _environment(folder: Path, packages: Sequence[str]) -> Path:
    """Create the virtual environment if needed, and return its Python executable."""
    python = folder / "bin" / "python"
    if not (folder / "complete").exists():
        print(f"installing {packages[0]} into {folder}", file=sys.stderr, flush=True)
        venv.create(folder, with_pip=True)
        install = [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        # Install torch first, pinned to the version in use here.
        for wanted in ([f"torch=={torch.__version__.partition('+')[0]}"], packages):
            subprocess.run([*install, *wanted], check=True)
        (folder / "complete").touch()
    return python
