"""Measure how much one Byzantine member out of eight harms a swarm's loss.

Real nodes train on the standard library's source in the simulator, over home links. The eighth joins and
trains normally, but negates what it sends and scales it to just below the norm limit. It attacks its merge
contributions in a run with merges, and its snapshots in a run with exchanges. The baseline is the same swarm with
an honest eighth member.

Usage: python -m benchmarks.quality.hostile_member
"""

from __future__ import annotations

import logging
import random
from dataclasses import dataclass
from typing import Any

import structlog
import torch
import trio

from benchmarks.harness import Figure
from benchmarks.quality.spec import base_spec, muon_recipe
from benchmarks.quality.trials import LATENCY_S, LINK_BITS_PER_S, STEP_S, Trial, trainer_of
from gossamer.netsim.run.trained_swarm import MeasuredTrainer
from gossamer.netsim.world.attackers import ATTACKERS
from gossamer.netsim.world.determinism import SimClock, deterministic_scheduling
from gossamer.netsim.world.network import LinkModel, open_sim_network
from gossamer.netsim.world.world import SimMachine, World
from gossamer.node.costs import Costs
from gossamer.training.data.corpus import Corpus
from gossamer.training.inner.learner import Learner
from gossamer.training.spec.run_spec import RunSpec

MEMBERS = 8
STEPS = 400
LOSS_RATIO_MAX = 1.05
ROUNDS_MAX = 10
EVERY_STEPS = 8
PULLS: dict[str, Any] = {
    "schedule": {
        "preset": "custom",
        "phases": [{"until": 1.0, "peers": 2, "merges": 2}],
    },
    "exchange": {"every_steps": EVERY_STEPS},
}
"""Each exchange pulls from two members, and the whole swarm merges halfway and at the end."""
ATTACKS = (("turned-inputs", muon_recipe()), ("turned-fragments", PULLS))


@dataclass(slots=True)
class AttackResult:
    loss: float
    """Held-out loss of the merged model."""
    rounds: int | None
    """Merges or exchanges until an honest node reported the attacker, or None if none did."""


def train(spec: RunSpec, corpus: Corpus, attack: str | None) -> AttackResult:
    """Train one swarm. If ``attack`` is None, all members are honest."""
    with deterministic_scheduling(spec.seed):
        return trio.run(_train, spec, corpus, attack, clock=SimClock())


async def _train(spec: RunSpec, corpus: Corpus, attack: str | None) -> AttackResult:
    trial = Trial(spec=spec, nodes=MEMBERS)

    def learner(machine: SimMachine) -> Learner:
        return trainer_of(MeasuredTrainer, trial, corpus, machine.number, peer=machine.peer)

    async with (
        open_sim_network(random.Random(spec.seed), link=LinkModel(latency_s=LATENCY_S)) as network,
        trio.open_nursery() as nursery,
    ):
        world = World(network, nursery, spec=spec, seed=spec.seed, learners=learner)
        for _ in range(MEMBERS):
            machine = world.add_machine()
            machine.costs = Costs(step_s=STEP_S, evaluate_s=0.0)
            rate = LINK_BITS_PER_S / 8
            network.set_bandwidth(machine.peer, up_bytes_per_s=rate, down_bytes_per_s=rate)
        last = world.machines[-1]
        if attack is not None:
            last.corrupt = ATTACKERS[attack].corrupt
        outcome = await _run_and_watch(world, last, None if attack is None else ATTACKERS[attack].offence)
        nursery.cancel_scope.cancel()
    return outcome


async def _run_and_watch(world: World, attacker: SimMachine, offence: str | None) -> AttackResult:
    nodes = await world.start_all()
    honest = [node for node in nodes if node.contact.local != attacker.peer]
    rounds: int | None = None
    while not all(node.phase == "finished" for node in honest):
        await trio.sleep(STEP_S)
        if offence is None or rounds is not None or attacker.weights_node is None:
            continue
        if any(node.contact.reputation.last_problem(attacker.peer).startswith(offence) for node in honest):
            rounds = attacker.weights_node.step // world.spec.exchange.every_steps
    global_weights = honest[0].mode.merge_host.global_weights
    assert global_weights is not None
    trainer = honest[0].mode.trainer
    assert isinstance(trainer, MeasuredTrainer)
    return AttackResult(trainer.evaluate(global_weights), rounds)


def main() -> None:
    """Train both runs with and without the attacker, and print the results."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    torch.set_num_threads(1)
    corpus = Corpus.load("stdlib", None)
    figures = []
    for attack, changes in ATTACKS:
        spec = base_spec(STEPS, 1, changes)
        clean, attacked = train(spec, corpus, None), train(spec, corpus, attack)
        rounds = float("inf") if attacked.rounds is None else float(attacked.rounds)
        figures += [
            Figure(f"{attack}: held-out loss without the attacker", "nats", (clean.loss,)),
            Figure(
                f"{attack}: loss ratio with the attacker",
                "",
                (attacked.loss / clean.loss,),
                at_most=LOSS_RATIO_MAX,
            ),
            Figure(f"{attack}: rounds until detection", "", (rounds,), at_most=ROUNDS_MAX),
        ]
        for figure in figures[-3:]:
            print(figure.line(), flush=True)
    if any(figure.met is False for figure in figures):
        raise SystemExit(1)


if __name__ == "__main__":
    main()
