"""The figures of a finished case. The command's ``--help`` defines them."""

import itertools
import math
import statistics
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

from benchmarks.merge.crowd.history import Commit, History, Member
from gossamer.common import cbor
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.standings import rejected_by
from gossamer.node.rules.weighting import weighting_of
from gossamer.training.outer.swarm_scaling import effective_contributors
from gossamer.training.spec.run_spec import RunSpec

GRACE_MERGES = 3
"""A newcomer is expected in one of the first this many merges after its download."""
DAY_S = 86_400

Figures = dict[str, Any]


class Outcome:
    """The winning chain of merges in ``history``, among ``members`` at a time, until ``ended_s``."""

    def __init__(self, history: History, spec: RunSpec, *, members: int, ended_s: float) -> None:
        self._history = history
        self._spec = spec
        self._members = members
        self._ended_s = ended_s
        self.seconds = ended_s - history.began_s
        self._chain = _best_chain(history.commits)
        self._records = [commit.committed.record for commit in self._chain]
        self._first_merged_s = {
            entry.peer: at_s
            for at_s, committed in self._chain[::-1]
            for entry in committed.record.contributors
        }
        self._update_bytes = sum(next(iter(history.members.values())).host.shape.updates)
        replicas = min(spec.merge.replicas, members)
        self._ideal_bytes = self._update_bytes * (replicas * (members - 1) + members - replicas) / members
        """What each member uploads in a balanced all-reduce."""

    def pace(self, uplink_bytes_per_s: float) -> Figures:
        times = [self._history.began_s, *(commit.at_s for commit in self._chain), self._ended_s]
        delay_s, wire_s = _median(self._history.delays_s), self._ideal_bytes / uplink_bytes_per_s
        return {
            "merges": len(self._records),
            "merges_per_min": 60 * len(self._records) / self.seconds,
            "delay_s": delay_s,
            "wire_s": wire_s,
            "delay_over_wire": delay_s / wire_s if delay_s and wire_s else None,
            "gap_s": max(later - earlier for earlier, later in itertools.pairwise(times)),
            "plans": len(self._history.plans),
            "forked_merges": len(self._history.commits) - len(self._records),
        }

    def steps(self) -> Figures:
        """Classify the steps taken before the last merge began or, if that is more, in the first half of the run."""
        offers_s = [
            min(self._history.offer_of(entry).at_s for entry in record.contributors)
            for record in self._records
        ]
        until_s = max([self._ended_s - self.seconds / 2, *offers_s])
        included, fates, weighted = self._included_steps(), Counter[str](), 0.0
        for peer, member in self._history.members.items():
            for step in range(sum(at_s < until_s for at_s in member.steps_s)):
                fate, factor = included.get((peer, step)) or (self._unmerged_fate(member, step), 0.0)
                fates[fate] += 1
                weighted += factor
        counts = {fate: fates[fate] for fate in ("merged", "rejected", "lost", "waiting")} | {
            "weighted": weighted
        }
        return {f"steps_{fate}": count / max(1, fates.total()) for fate, count in counts.items()}

    def _included_steps(self) -> dict[tuple[str, int], tuple[str, float]]:
        """Return the fate and the relative weight of each step that a record includes, by member and number."""
        batch, included = self._spec.train.batch, {}
        for record in self._records:
            rejected = rejected_by(record.review.verdicts) if record.review else set()
            for index, (entry, factor) in enumerate(
                zip(record.contributors, self._factors(record), strict=True)
            ):
                first = self._history.offer_of(entry).first_token
                for step in range(first // batch, (first + entry.weight) // batch):
                    included[entry.peer, step] = (
                        "rejected" if index in rejected else "merged",
                        min(1.0, factor),
                    )
        return included

    def _unmerged_fate(self, member: Member, step: int) -> str:
        is_kept = member.stopped_s is None and step * self._spec.train.batch >= member.host.progress.settled
        return "waiting" if is_kept else "lost"

    def _factors(self, record: MergeRecord) -> list[float]:
        """Return the weights in the first partition's sum. A rollback has none."""
        inputs = tuple(entry.inputs[0] for entry in record.contributors)
        return self._history.factors.get(inputs, [0.0] * len(inputs))

    def membership(self) -> Figures:
        members = self._history.members
        return {
            "contributors": _median(len(record.contributors) for record in self._records),
            "effective_contributors": _median(
                map(effective_contributors, filter(any, map(self._factors, self._records)))
            ),
            "ever_contributed": len(self._first_merged_s),
            "never_contributed": sum(
                peer not in self._first_merged_s and self._is_expected(member)
                for peer, member in members.items()
            ),
            "honest_banned": len(self._history.banned),
            "voters": len(self._records[-1].roster) if self._records else None,
            "crashes": sum(member.stopped_s is not None for member in members.values()),
        }

    def _is_expected(self, member: Member) -> bool:
        """Return whether a member is running, and is a founder or arrived before the last few merges."""
        is_founder = member.started_s <= self._history.began_s
        has_had_time = self._merges_between(member.started_s, math.inf) > GRACE_MERGES
        return member.stopped_s is None and (is_founder or has_had_time)

    def newcomers(self) -> Figures:
        history, first_s = self._history, self._first_merged_s
        late = {
            peer: member for peer, member in history.members.items() if member.started_s > history.began_s
        }
        joins_s = [first_s[peer] - member.started_s for peer, member in late.items() if peer in first_s]

        def most_missed(since_s: Callable[[Member], float | None]) -> int | None:
            missed = (
                self._merges_between(after_s, first_s.get(peer, member.stopped_s or math.inf))
                for peer, member in late.items()
                if (after_s := since_s(member)) is not None
            )
            return max(missed, default=None)

        return {
            "newcomers": len(late),
            "newcomers_merged": len(joins_s),
            "newcomers_downloading": sum(not (each.downloaded_s or each.stopped_s) for each in late.values()),
            "join_s": _median(joins_s),
            "full_weight_s": _median(full_s := self._full_weight_s(late)),
            "full_weight_s_max": max(full_s, default=None),
            "newcomers_at_full_weight": len(full_s),
            "newcomer_merges_missed": most_missed(lambda member: member.downloaded_s),
            "newcomer_merges_missed_since_state": most_missed(lambda member: member.first_adopted_s),
            "state_fetches": history.state_fetches,
        }

    def _full_weight_s(self, late: dict[str, Member]) -> list[float]:
        """Return the times from the start of each of these members to the merge that gave it its full weight."""
        weighting, reached_s = weighting_of(self._spec), {}
        for at_s, committed in self._chain[::-1]:
            record = committed.record
            proven = weighting.proven(record.review.standings if record.review else ())
            reached_s |= dict.fromkeys(proven.union(entry.peer for entry in record.roster), at_s)
        return [reached_s[peer] - member.started_s for peer, member in late.items() if peer in reached_s]

    def _merges_between(self, after_s: float, before_s: float) -> int:
        return sum(after_s < commit.at_s < before_s for commit in self._chain)

    def traffic(self) -> Figures:
        sent, merges = self._history.bytes_sent, len(self._records)
        inputs = sum(len(record.contributors) for record in self._records if len(record.contributors) > 1)
        overhead = (sent.total() - self._ideal_bytes * inputs) / self._members
        gb_per_day = DAY_S / self.seconds / self._members / 1e9
        return {
            "update_mb": self._update_bytes / 1e6,
            "ideal_mb": self._ideal_bytes / 1e6,
            "overhead_mb": overhead / merges / 1e6 if merges else None,
            "sent_gb_per_day": sent.total() * gb_per_day,
            "record_kb": max(
                (len(cbor.encode(commit.committed)) / 1e3 for commit in self._chain), default=None
            ),
            "written_gb_per_day": self._history.bytes_written * gb_per_day,
            "sent_mb_by_protocol": {name: round(size / 1e6, 1) for name, size in sent.most_common(5)},
        }


def _best_chain(commits: dict[bytes, Commit]) -> list[Commit]:
    """Return the merges of contributions that the best head contains, including those on combined branches."""
    head = max(commits, key=lambda digest: commits[digest].committed.record.participants_total, default=None)
    contained, chain = {head}, []
    for digest, commit in reversed(commits.items()):
        record = commit.committed.record
        if digest not in contained:
            continue
        if not record.combines:
            chain.append(commit)
        elif record.combines.kept != "own":
            contained.add(record.combines.branch.record)
        if not record.combines or record.combines.kept != "other":
            contained.add(record.parent)
    return chain[::-1]


def _median(values: Iterable[float]) -> float | None:
    listed = list(values)
    return statistics.median(listed) if listed else None
