"""Counts the bytes that one member writes, copies and hashes for its merges."""

from collections import Counter

from torch import Tensor

from benchmarks.merge.real_size.swarm import Swarm, node_of
from gossamer.common.buffers import Data
from gossamer.netsim.checkers.base import Hook
from gossamer.netsim.world.patching import replace_function, replace_method
from gossamer.netsim.world.trainer import trainer_of
from gossamer.netsim.world.world import current_machine_name
from gossamer.node.estimates.write_sizes import written_every
from gossamer.node.trainer.protocol import Command, OnRange, Peek, Write
from gossamer.training.outer import model_hash
from gossamer.training.outer.averaging import weights_hash


async def costs(swarm: Swarm) -> None:
    """Count what a rotation writes, copies and hashes, from one full write of the state to the next."""
    swarm.founder.runs_ahead = True
    await swarm.found(swarm.case.members)
    mode = node_of(swarm.founder).mode
    merges = written_every(mode.shape)
    first = await mode.merges.wait_reported(mode.merger.head_height + 1)
    meter = _Meter(swarm)
    replace_method(mode.defense.merged, lambda *_: None)
    with (
        replace_function(weights_hash, meter.hash_weights, model_hash),
        swarm.bypassing_links(),
    ):
        await mode.merges.wait_reported(first.height + merges)
    for what, size in sorted(meter.sizes.items()):
        swarm.figures[f"MB {what} per rotation"] = size / 1e6 * mode.shape.rotation / merges


class _Meter:
    """Follows the founder. Checkpoints and the states kept for a rollback have other schedules, and do not count."""

    def __init__(self, swarm: Swarm) -> None:
        self.sizes: Counter[str] = Counter()
        self._scale = swarm.world.scale
        self._machine = swarm.founder
        self._trainer = trainer_of(node_of(swarm.founder))

        def failed(what: object) -> None:
            swarm.require(False, f"the meter has failed: {what}")

        Hook(self._machine.disk.write_atomic, failed).before(self._write)
        Hook(self._trainer.process.send, failed).before(self._send)
        for machine in swarm.machines:  # A fetch that bypasses the links hashes in the holder's store.
            store = node_of(machine).store
            Hook(store.blob_of, failed).before(lambda data: self._hash(len(data)))
            Hook(store.blob_builder, failed).before(self._hash)

    def hash_weights(self, *parts: Tensor) -> bytes:
        self._hash(sum(part.nbytes for part in parts))
        return weights_hash(*parts)

    def _hash(self, size: int) -> None:
        if current_machine_name() == f"m{self._machine.number}":
            self.sizes["hashed"] += self._scale.up(size)

    def _write(self, path: str, data: Data, *, sync: bool = True) -> None:
        if not path.startswith("checkpoints/"):
            self.sizes["written"] += self._machine.disk.size_of(path, data)

    def _send(self, command: Command, payload: object = ()) -> None:
        values = range(self._trainer.layout.total)
        if isinstance(command, OnRange | Peek):
            values = values[command.start : command.stop]
        elif not isinstance(command, Write):
            return
        self.sizes["copied"] += self._scale.up(4 * len(values))
