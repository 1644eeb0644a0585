"""The programs of test_ranks.py: ``python -m tests.loop.ranks_program SCENARIO FOLDER``.

A scenario runs as the two ranks of a job, or as a plain loop. Each process appends what it sees to a file of its own.
"""

import contextlib
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from blake3 import blake3
from torch import nn

import gossamer
from gossamer.loop.ranks import fsdp_modules, whole

STEPS, MERGE_AT = 12, 6
SETTINGS = {"listen": "/ip4/127.0.0.1/tcp/0", "lan": False, "upnp": False}
FOLDER = Path(sys.argv[2])
NAME = f"rank{os.environ['RANK']}" if "RANK" in os.environ else "plain"


def record(**facts):
    with (FOLDER / f"{NAME}.jsonl").open("a") as file:
        file.write(json.dumps(facts) + "\n")


def build_model(kind=None, width=7):
    """Odd sizes make the shards uneven, and the last layer's single row leaves one shard empty."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 5), nn.Linear(5, width), nn.BatchNorm1d(width), nn.Linear(width, 1))
    model[0].requires_grad_(False)
    torch.manual_seed(int.from_bytes(NAME.encode()))
    model.register_buffer("order", torch.randperm(9))  # Every process has its own until it joins.
    model.register_buffer("flags", torch.rand(9) > 0.5)
    if kind == "fsdp":
        from torch.distributed.fsdp import fully_shard

        nn.init.normal_(model[1].weight)  # The ranks do not start with equal weights.
        fully_shard(model[1])
        fully_shard(model)
    model = nn.parallel.DistributedDataParallel(model) if kind == "ddp" else model
    return model, torch.optim.SGD([each for each in model.parameters() if each.requires_grad], 0.05)


def digest(tensors):
    with torch.no_grad():
        return blake3(b"".join(whole(each).detach().numpy().tobytes() for each in tensors)).hexdigest(8)


def state_digest(model):
    for module in fsdp_modules(model):
        module.reshard()
    return digest([*model.parameters(), *model.buffers()])


def backward(model):
    inputs = torch.randn(8, 4)
    model.zero_grad()
    (model(inputs) - inputs.sum(1, keepdim=True)).square().mean().backward()


def evaluate(model):
    """Return a hash of the model's outputs, which shows which weights its forward pass really uses."""
    with torch.no_grad():
        outputs = model.eval()(torch.linspace(-1, 1, 12).view(3, 4))
    model.train()
    return digest([outputs])


def wait_for(path):
    while not path.exists():
        time.sleep(0.05)
    return path.read_text()


def publish(path, text=""):
    (temporary := path.with_suffix(f".{NAME}")).write_text(text)
    temporary.rename(path)


def train(kind):
    """The job starts the run, and the plain loop joins it."""
    model, optimizer = build_model(kind if NAME != "plain" else None)
    where = wait_for(FOLDER / "invite") if NAME == "plain" else "ranks"
    home = FOLDER / ("plain" if NAME == "plain" else "job")
    with gossamer.Swarm(where, model, optimizer, home=home, **SETTINGS) as swarm:
        if NAME == "rank0":
            publish(FOLDER / "invite", swarm.invite())
        record(event="entered", state=state_digest(model), seed=swarm.seed)
        steps = merges = 0
        # The ranks agree on these conditions only if they get the same news at the same step.
        while steps < STEPS or swarm.stats()["merges"] < merges + 3:
            backward(model)
            evaluate(model)  # FSDP2 now holds unsharded copies, which the step and the merges must not miss.
            before = digest(model.buffers())
            optimizer.step()
            record(event="step", step=swarm.step, parameters=digest(model.parameters()), **swarm.stats())
            record(event="buffers", before=before, after=digest(model.buffers()))
            if steps < STEPS:
                steps, merges = steps + bool(swarm.peers), swarm.stats()["merges"]
            if steps == MERGE_AT:
                evaluate(model)
                swarm.merge()
                record(event="merged", state=state_digest(model), peers=swarm.peers)
            time.sleep(0.1 if swarm.peers else 0.5)
        evaluate(model)
    record(event="left", outputs=evaluate(model), state=state_digest(model))


@contextlib.contextmanager
def recording_error(event):
    try:
        yield
    except (gossamer.SwarmError, ZeroDivisionError) as error:
        record(event=event, error=getattr(error, "what", "its own"))
    dist.barrier()  # Every rank gets here while the others are still alive.


def fail():
    """The model has no wrapper, so that the ranks wait for each other only inside gossamer."""

    def swarm_of(model, optimizer):
        return gossamer.Swarm("ranks", model, optimizer, home=FOLDER / "job", **SETTINGS)

    def step():
        backward(model)
        optimizer.step()

    model, optimizer = build_model()
    for failing in ("rank1", "rank0"):
        with recording_error(f"{failing} raises"), swarm_of(model, optimizer) as swarm:
            record(event="entered", step=swarm.step)
            step()
            step()
            if failing == NAME:
                raise ZeroDivisionError
            step()
    with recording_error("another model"):
        swarm_of(*build_model(width=9)).start()
    with recording_error("rank1 has a foreign optimizer"):
        swarm_of(model, build_model()[1] if NAME == "rank1" else optimizer).start()
    with recording_error("rank0 replaces a parameter"), swarm_of(model, optimizer) as swarm:
        if NAME == "rank0":
            model[3].bias = nn.Parameter(torch.zeros(1))
        swarm.merge()
    model, optimizer = build_model()
    try:
        with swarm_of(model, optimizer):
            if NAME == "rank0":
                os._exit(0)
            step()
    except gossamer.SwarmError as error:
        record(event="rank0 dies", error=error.what)


if __name__ == "__main__":
    if NAME != "plain":
        dist.init_process_group("gloo")
    fail() if sys.argv[1] == "fail" else train(sys.argv[1])
    os._exit(0)  # Tearing down a gloo group at exit can abort the process.
