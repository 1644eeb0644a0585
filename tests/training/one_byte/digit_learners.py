"""One-byte learners that classify digits."""

import torch

from gossamer.netsim.learners.labelled_data import digits
from gossamer.training.inner.tasks import build_task
from gossamer.training.one_byte.learner import OneByteLearner
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec

RUN = bytes(32)
MACHINES, PROBES, ROUNDS = 4, 4, 500

DIGITS = """
name = "one-byte-digits"
init = "shared"
[model]
kind = "mlp"
inputs = 64
hidden = []
classes = 10
[data]
source = "npz"
[train]
batch = 32
[one_byte]
"""


def digits_spec(**keys: object) -> RunSpec:
    keys = {"probes": PROBES, "step_size": 0.02 / 16, "clip": 4.0} | keys
    return parse_run_spec(DIGITS + "".join(f"{key} = {value}\n".lower() for key, value in keys.items()))


def learner(spec: RunSpec, machine: int) -> OneByteLearner:
    task = build_task(
        spec,
        digits(),
        part=(machine + 1, MACHINES),
        seed=bytes([machine]),
        generator=torch.Generator().manual_seed(0),
        device=torch.device("cpu"),
    )
    base = {name: parameter.detach().clone() for name, parameter in task.model.named_parameters()}
    return OneByteLearner(spec, task, run=RUN, base=base)
