"""A small run on text, and functions that wait for and inspect simulated nodes."""

import random

from gossamer.netsim.world.queries import last_merge_of
from gossamer.netsim.world.world import World
from gossamer.node.weights.mode import WeightsNode
from gossamer.training.data.batches.corpus import Corpus
from tests.netsim.plain_specs import plain_spec

SPEC = plain_spec("""
name = "small-world"
[model]
layers = 2
width = 16
heads = 2
context = 16
[data]
held_out_bytes = 4096
[train]
steps = 200
batch = 2
[exchange]
every_steps = 10
fragments = 2
[schedule]
preset = "custom"
phases = [{ until = 1.0, merges = 2 }]
[merge]
wait_s_max = 20
""")


def small_corpus(letters: bytes = b"abcdefgh ") -> Corpus:
    rng = random.Random(0)
    words = [bytes(rng.choices(letters, k=6)) for _ in range(200)]
    return Corpus.of([b" ".join(rng.choices(words, k=400)) for _ in range(60)])


def finished(nodes: list[WeightsNode]) -> bool:
    return all(node.phase == "finished" and last_merge_of(node) is not None for node in nodes)


def global_weights_by_node(nodes: list[WeightsNode]) -> set[str]:
    return {last_merge_of(node).weights_hash for node in nodes if last_merge_of(node) is not None}


def live(world: World) -> list[WeightsNode]:
    return [machine.node for machine in world.machines if machine.node is not None]
