"""The proposer's bookkeeping for one plan: the sums that owners report, and the inputs they lack. It does no I/O.

It also chooses which contributors to drop if the plan fails. Each plan starts from scratch, because sums over
one list of contributors are useless for another.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence

from msgspec import UnsetType

from gossamer.gossip.merge.messages import (
    MergeResults,
    PartitionResult,
    SignedContribution,
    SumsSignature,
    WrongSum,
)
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.rules.record import MergeRound, inputs_to, median_dispersion, owners_in, require
from gossamer.p2p.transport import PeerId


class PlanSums:
    """The reported sums of the ``moved`` partitions over ``contributors``, which are sorted by peer."""

    def __init__(
        self,
        contributors: Sequence[SignedContribution],
        *,
        round_: MergeRound,
        moved: Sequence[int],
        shape: MergeShape,
        assistants: Sequence[PeerId] = (),
    ) -> None:
        self.assistants = list(assistants)
        self.contributors = list(contributors)
        self._shape = shape
        self._first = round_.is_genesis
        self._parent = round_.parent
        self._owners = owners_in(round_, contributors, shape, assistants)
        self._sums: dict[int, dict[PeerId, PartitionResult]] = {partition: {} for partition in moved}
        self._missing: set[tuple[PeerId, PeerId]] = set()
        """Pairs (owner, contributor) in which the owner could not fetch or use the contributor's inputs."""
        self._resolved: dict[int, PartitionResult] = {}
        self._reports: dict[PeerId, MergeResults] = {}

    def owners(self) -> set[PeerId]:
        return {owner for peers in self._owners.values() for owner in peers}

    def has_most_reports(self, awaited: Collection[PeerId]) -> bool:
        """Assistants do not count, because they may be a crowd that stalls."""
        return len(self._reports.keys() - self.assistants) > len(set(awaited).difference(self.assistants))

    def add_report(self, owner: PeerId, results: MergeResults) -> None:
        """Add the report of ``owner``. Raises RecordRefused if it does not match the plan."""
        contributors = {contribution.peer for contribution in self.contributors}
        require(contributors.issuperset(results.missing), "malformed", "a non-contributor reported missing")
        partitions = [result.partition for result in results.results]
        is_ordered = not self._shape.rules.robust or partitions == sorted(set(partitions))
        require(is_ordered, "malformed", "sums that are unsorted or duplicated")
        for result in results.results:
            owned = owner in self._owners.get(result.partition, [])
            require(owned, "malformed", "a result for another owner's partition")
            fits = result.blob.size == self._shape.result_size(result.partition, first=self._first)
            update_bytes = result.update.size if result.update is not None else None
            inputs = inputs_to(result.partition, self.contributors)
            fits &= update_bytes == self._shape.update_size(result.partition, inputs, first=self._first)
            require(fits, "shape", f"a sum of the wrong size for partition {result.partition}")
            if result.verdict and result.verdict.dispersion:
                is_expected = self._shape.rules.adapts_momentum and result.update is not None
                require(is_expected, "malformed", "a dispersion in a merge that has none")
        self._reports[owner] = results
        self._missing |= {(owner, PeerId(peer)) for peer in results.missing if peer != owner}
        for result in results.results:
            self._sums[result.partition][owner] = result

    def is_complete(self) -> bool:
        """Return whether every partition has a usable sum.

        A sum is unusable if another owner of the partition lacks its author's inputs, and so could not cross-check it.
        A robust run needs the sums of all owners.
        """
        if self._shape.rules.robust:
            return all(len(self._sums[partition]) == len(peers) for partition, peers in self._owners.items())
        for partition, sums in self._sums.items():
            lacked = {peer for owner, peer in self._missing if owner in self._owners[partition]}
            if lacked.issuperset(sums):
                return False
        return True

    def disputed(self) -> list[int]:
        """Return the partitions whose owners disagree, ascending."""
        return [partition for partition, sums in self._sums.items() if len(set(sums.values())) > 1]

    def resolve(self, partition: int, result: PartitionResult) -> bool:
        """Set the correct sum of a disputed partition, and return whether all disputes are resolved."""
        self._resolved[partition] = result
        return len(self._resolved) == len(self.disputed())

    def wrong_sums(self) -> list[tuple[PeerId, int]]:
        """Return (owner, partition) for each sum that proved wrong, sorted by partition and then by owner."""
        return [
            (owner, partition)
            for partition, correct in sorted(self._resolved.items())
            for owner, result in sorted(self._sums[partition].items())
            if result != correct
        ]

    def signatures(self) -> list[SumsSignature]:
        return [
            SumsSignature(peer=owner, signature=report.signature)
            for owner, report in sorted(self._reports.items())
            if report.signature
        ]

    def evidence(self) -> list[WrongSum]:
        """Return the evidence against each owner that signed a wrong update or verdict."""
        partitions = {}
        for owner, partition in self.wrong_sums():
            signed, correct = self._sums[partition][owner], self._resolved[partition]
            if signed.update is not None and (signed.update, signed.verdict) != (
                correct.update,
                correct.verdict,
            ):
                partitions[owner] = partition
        return [
            WrongSum(
                parent=self._parent,
                contributors=self.contributors,
                owner=signature,
                results=self._reports[owner].results,
                partition=partitions[owner],
            )
            for signature in self.signatures()
            if (owner := PeerId(signature.peer)) in partitions
        ]

    def results(self) -> list[PartitionResult]:
        return [
            self._resolved.get(partition) or next(iter(sums.values()))
            for partition, sums in self._sums.items()
        ]

    def dispersion(self) -> int | UnsetType:
        return median_dispersion(report.results for report in self._reports.values())

    def authors(self, partition: int) -> list[PeerId]:
        """Return the owners that reported the chosen sum of ``partition``, sorted."""
        result = next(result for result in self.results() if result.partition == partition)
        return sorted(peer for peer, reported in self._sums[partition].items() if reported == result)

    def failed_assistants(self) -> set[PeerId]:
        """Return the assistants that lack a sum, unless only for want of the inputs of members that are dropped."""
        dropped = self._dropped()
        excused = {reporter for reporter, missing in self._missing if missing in dropped}
        return self._without_sums().intersection(self.assistants) - excused - dropped

    def _without_sums(self) -> set[PeerId]:
        return {owner for at, peers in self._owners.items() for owner in peers if owner not in self._sums[at]}

    def next_contributors(self) -> list[SignedContribution]:
        """Return the contributors for the next plan after an incomplete one. Unless an assistant has failed, there are
        strictly fewer.
        """
        return self.without(self._dropped())

    def _dropped(self) -> set[PeerId]:
        """No member is dropped on the word of an assistant, nor for failing as one."""
        reporters = {reporter for reporter, _ in self._missing}
        # An owner that sent neither a sum nor a complaint about an input did not answer.
        silent = self._without_sums().difference(reporters, self.assistants)
        complaints = {
            edge for edge in self._missing if silent.isdisjoint(edge) and edge[0] not in self.assistants
        }
        dropped = vertex_cover(complaints)
        if self._shape.rules.checks_sums:
            dropped |= self._doubtful_reporters(complaints, dropped)
        return silent | dropped

    def _doubtful_reporters(
        self, complaints: set[tuple[PeerId, PeerId]], dropped: set[PeerId]
    ) -> set[PeerId]:
        """Return one reporter for each peer that is dropped on the word of a minority of the owners.

        Either side may be lying. If both go, liars cannot remove honest contributors until they outnumber them.
        """
        doubtful: set[PeerId] = set()
        for peer in sorted(dropped):
            reporters = {reporter for reporter, missing in complaints if missing == peer}
            if 2 * len(reporters) <= len(self.owners() - {peer, *self.assistants}):
                doubtful.update(sorted(reporters - dropped - doubtful)[:1])
        return doubtful

    def without(self, dropped: set[PeerId]) -> list[SignedContribution]:
        return [contribution for contribution in self.contributors if contribution.peer not in dropped]


def vertex_cover(edges: Iterable[tuple[PeerId, PeerId]]) -> set[PeerId]:
    """Return a greedy vertex cover of the (reporter, missing) edges, taking the peer with most edges first.

    One peer that reports many is dropped itself, as is one that many report. A single report counts against
    the missing peer.
    """
    uncovered = set(edges)
    chosen: set[PeerId] = set()
    while uncovered:
        degree = Counter(peer for edge in uncovered for peer in edge)
        accused = Counter(missing for _, missing in uncovered)
        worst = max(sorted(degree), key=lambda peer: (degree[peer], accused[peer]))
        chosen.add(worst)
        uncovered = {edge for edge in uncovered if worst not in edge}
    return chosen
