"""Which steps each record has merged, judged by the bytes that it names and not by its token counts."""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.record import record_hash, restored_height
from gossamer.gossip.messages import BlobRef
from gossamer.netsim.checkers.contributions import Values
from gossamer.netsim.world.marks import Steps

Source = tuple[str, int]
"""A member and a partition."""


@dataclass(frozen=True, slots=True)
class Input:
    """One partition of a contribution."""

    encoded_s: float
    steps: Steps
    """The steps behind the weights that were encoded."""
    error: Values
    """The compression error at the marks, in steps."""


@dataclass(frozen=True, slots=True)
class _Merged:
    parent: bytes = b""
    history: int = 0
    """One bit for each record whose training is in the results."""
    inputs: dict[Source, Input] = field(default_factory=dict)


class MergedSteps:
    def __init__(self) -> None:
        self._inputs: dict[tuple[Source, BlobRef], Input] = {}
        self._records: dict[bytes, _Merged] = {}

    def encoded(self, source: Source, ref: BlobRef, encoded: Input) -> None:
        self._inputs[source, ref] = encoded

    def add(self, record: MergeRecord) -> None:
        """The inputs of ``record`` and the records that it builds on must be known."""
        name = record_hash(record)
        if name in self._records:
            return
        history, inputs = 1 << len(self._records), dict[Source, Input]()
        for earlier in map(self._merged, _kept_branches(record)):
            history |= 0 if restored_height(record) else earlier.history
            _extend(inputs, earlier.inputs.items())
        for each in () if restored_height(record) else record.contributors:
            sources = [(each.peer, partition) for partition in each.moved]
            keys = zip(sources, each.inputs, strict=True)
            _extend(inputs, ((key[0], self._inputs[key]) for key in keys if key in self._inputs))
        self._records[name] = _Merged(record.parent, history, inputs)

    def latest(self, record: bytes, source: Source) -> Input | None:
        """Return the latest input that ``record`` or its ancestors have merged, with the steps of all of them."""
        return self._merged(record).inputs.get(source)

    def parent_of(self, record: bytes) -> bytes:
        return self._merged(record).parent

    def has_contributed(self, peer: str, earlier: bytes, record: bytes) -> bool:
        """Return whether ``record`` has an input of ``peer`` that ``earlier`` lacks."""
        inputs = self._merged(record).inputs.items()
        return any(source[0] == peer and each is not self.latest(earlier, source) for source, each in inputs)

    def undoes(self, record: bytes, earlier: bytes) -> bool:
        """Return whether a rollback or a dropped branch has kept training of ``earlier`` out of ``record``."""
        return bool(self._merged(earlier).history & ~self._merged(record).history)

    def _merged(self, record: bytes) -> _Merged:
        return self._records.get(record, _Merged())


def _kept_branches(record: MergeRecord) -> list[bytes]:
    if not record.combines:
        return [record.parent]
    other = record.combines.branch.record
    return {"own": [record.parent], "other": [other], "both": [record.parent, other]}[record.combines.kept]


def _extend(inputs: dict[Source, Input], more: Iterable[tuple[Source, Input]]) -> None:
    for source, new in more:
        old = inputs.setdefault(source, new)
        if old is not new:
            latest = max(new, old, key=lambda each: each.encoded_s)
            inputs[source] = replace(latest, steps=old.steps | new.steps)
