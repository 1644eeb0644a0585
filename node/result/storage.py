"""Stores a run's measurements in its folder, by the hash of the weights that they belong to."""

import math

import msgspec
from msgspec.structs import replace

from gossamer.gossip.disk import Disk
from gossamer.gossip.stored_file import HASHED_JSON, StoredFile
from gossamer.node.result.comparison import Comparison
from gossamer.node.result.interim import Interim
from gossamer.node.result.votes import Vote
from gossamer.training.spec.run_spec import RunSpec

COMPARISONS_MAX = 16


class Measurements(msgspec.Struct, frozen=True, kw_only=True):
    comparisons: dict[str, Comparison] = {}
    """By the hash of the trained weights, hex. Oldest first."""
    final: str = ""
    """The hash of the weights with which the run ended, once they are measured."""
    interim: Interim = Interim()
    votes: dict[str, Vote] = {}
    """By the same hash."""

    def has_pair(self, weights: str) -> bool:
        return weights in self.comparisons and self.comparisons[weights].before is not None

    def is_complete(self, weights: str, spec: RunSpec) -> bool:
        """Return whether ``weights`` have been compared with the run's start and with its base model."""
        return self.has_pair(weights) and bool(
            self.comparisons[weights].from_base or not spec.starts_after_base
        )

    def with_comparison(self, weights: str, comparison: Comparison) -> Measurements:
        """A complete one is never replaced, so that a result stays the same if the data changes afterwards."""
        if self.has_pair(weights) and (self.comparisons[weights].from_base or not comparison.from_base):
            return self
        entries = [*(self.comparisons | {weights: comparison}).items()]
        return replace(self, comparisons=dict(entries[-COMPARISONS_MAX:]))

    def with_vote(self, weights: str, vote: Vote | None) -> Measurements:
        votes = [(key, each) for key, each in (self.votes | {weights: vote}).items() if each]
        return replace(self, votes=dict(votes[-COMPARISONS_MAX:]))

    def of(self, weights: str, before: float | None, after: float | None) -> Comparison:
        """Return the comparison of ``weights``, or else the mean losses that a node of any release records."""
        has_diverged = after is not None and not math.isfinite(after)
        means = Comparison(before=before, after=None if has_diverged else after, has_diverged=has_diverged)
        return replace(self.comparisons.get(weights, means), vote=self.votes.get(weights))


MEASUREMENTS_FILE = StoredFile("result.json", Measurements, HASHED_JSON)


async def read_measurements(disk: Disk) -> Measurements:
    return await MEASUREMENTS_FILE.load(disk) or Measurements()
