"""All records that honest members have stored, on every branch, with a count of their tokens that is not the nodes'."""

import statistics
from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import islice

from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.fork_choice import DOMINANT_RATIO
from gossamer.gossip.merge.rules.record import record_hash
from gossamer.training.outer.unequal_steps import TOKEN_LEAD_AMONG_FRIENDS
from gossamer.training.spec.run_spec import RunSpec


class RecordGraph:
    def __init__(self, spec: RunSpec) -> None:
        self._lead_max = 2 if spec.merge.newcomers else TOKEN_LEAD_AMONG_FRIENDS
        self.records: dict[bytes, MergeRecord] = {}
        self.tokens: defaultdict[bytes, Counter[str]] = defaultdict(Counter)
        """Each member's capped tokens in a record, its ancestors and the branches that they combine."""
        self._dropped: defaultdict[bytes, Counter[str]] = defaultdict(Counter)
        """Those of the tokens that are not in the weights, because a combination has dropped their branch."""

    def add(self, record: MergeRecord) -> bool:
        """Return whether the record is new."""
        name = record_hash(record)
        if name in self.records:
            return False
        self.records[name] = record
        if record.work:
            self.tokens[name] = self._count(record)
            self._dropped[name] = self._count_dropped(record, self.tokens[name])
        return True

    def _count(self, record: MergeRecord) -> Counter[str]:
        """Only a record that builds on one of Byzantine members is taken at its word."""
        sources = {record.parent, record.combines.branch.record} if record.combines else {record.parent}
        if self.is_refusal(record):
            return self.tokens[record.parent]
        if record.height > 1 and not sources <= self.records.keys():
            return claimed_tokens(record)
        if record.combines:
            return self.tokens[record.parent] | self.tokens[record.combines.branch.record]
        trained = [each.weight for each in record.contributors if each.weight > 1]
        cap = int(self._lead_max * statistics.median(trained or [1]))
        return self.tokens[record.parent] + Counter(
            {each.peer: min(each.weight, cap) for each in record.contributors}
        )

    def _count_dropped(self, record: MergeRecord, tokens: Counter[str]) -> Counter[str]:
        if not record.combines or self.is_refusal(record):
            return self._dropped[record.parent]
        rival = record.combines.branch.record
        inherited = self._dropped[record.parent] | self._dropped[rival]
        if record.combines.kept == "both":
            return inherited
        survivor = record.parent if record.combines.kept == "own" else rival
        return inherited | (tokens - (self.tokens[survivor] - self._dropped[survivor]))

    def is_refusal(self, record: MergeRecord) -> bool:
        """Return whether ``record`` drops a branch without taking over its counts."""
        parent = self.records.get(record.parent)
        return bool(
            parent and record.combines and record.combines.kept == "own" and record.work == parent.work
        )

    def has_refused(self, head: bytes, branch: bytes) -> bool:
        records = (self.records[name] for name in self._ancestry(head))
        return any(
            each.combines and each.combines.branch.record == branch and self.is_refusal(each)
            for each in records
        )

    def is_stub(self, head: bytes, *, beside: bytes, merges: int) -> bool:
        """Return whether only the last ``merges`` of ``head`` are not in the far longer branch ``beside``."""
        earlier = next(islice(self._ancestry(head), merges, None), b"")
        is_dwarfed = self.lead(beside, head) > DOMINANT_RATIO * self.lead(head, beside)
        return is_dwarfed and not self.lead(earlier, beside)

    def lead(self, head: bytes, over: bytes) -> int:
        return (self.tokens[head] - self.tokens[over]).total()

    def kept_lead(self, head: bytes, over: bytes) -> int:
        """Return the part of the lead that is in the weights of ``head``."""
        return (self.tokens[head] - self.tokens[over] - (self._dropped[head] - self._dropped[over])).total()

    def _ancestry(self, name: bytes) -> Iterator[bytes]:
        while name in self.records:
            yield name
            name = self.records[name].parent

    @property
    def forks(self) -> int:
        return len(self.records) - len({record.parent for record in self.records.values()})


def claimed_tokens(record: MergeRecord) -> Counter[str]:
    return Counter({entry.peer: entry.tokens for entry in record.work or ()})
