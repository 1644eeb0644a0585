"""The global weights of a replay, which the production outer rule advances as a merge's owners would."""

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import replace

import torch
from msgspec import UNSET
from torch import Tensor

from gossamer.common.size_policy import Scale
from gossamer.gossip.merge.messages import (
    Ballot,
    MergeRecord,
    Review,
    RosterEntry,
    SignedContribution,
    Standing,
    Verdict,
)
from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.gossip.merge.rules.standings import next_standings, rejected_by
from gossamer.node.rules.merge_rules import RunMergeRules
from gossamer.training.codecs.closing import codec_for, codecs_by_precision
from gossamer.training.codecs.streaming import EncodedValues, encode_difference
from gossamer.training.layout import ParameterLayout
from gossamer.training.outer.partition_sums import ErrorFeedbackResidual, encode_robust
from gossamer.training.outer.robust import Contributor, robust_average
from gossamer.training.outer.state import FIRST_STAGE, OuterState, merge_partitions
from gossamer.training.spec.run_spec import RunSpec


class GlobalModel:
    """All ``members`` have a vote."""

    def __init__(self, spec: RunSpec, layout: ParameterLayout, weights: Tensor, members: int) -> None:
        self.rules = RunMergeRules.of(spec)
        assert self.rules.outer.optimizer is not None
        self._optimizer = self.rules.outer.optimizer
        # Any enlargement selects the fine alignment, without which a tiny model's shards would be unequal.
        self.partitions = merge_partitions(layout, spec, Scale(layout.total + 1, layout.total))
        self._states = [OuterState.initial(part) for part in torch.split(weights, self.partitions.sizes)]
        self._residuals = [ErrorFeedbackResidual(size) for size in self.partitions.sizes]
        self._roster = [str(member) for member in range(members)]
        self._standings: list[Standing] = []
        self._stage = FIRST_STAGE
        self._contributions = 0
        self._rejected = 0
        self.height = 0

    @property
    def weights(self) -> Tensor:
        return torch.cat([state.global_weights for state in self._states])

    @property
    def rejected_share(self) -> float:
        return self._rejected / self._contributions

    def encode(self, origin: Tensor, live: Tensor, precision: Precision) -> EncodedValues:
        codec = codecs_by_precision(self._optimizer.codec, len(live))[precision]
        return EncodedValues(codec, encode_difference(codec, origin, live), len(live))

    def merge(
        self, tokens: Mapping[int, int], values: Mapping[int, Sequence[EncodedValues]]
    ) -> tuple[MergeRecord, dict[int, Tensor]]:
        """``tokens`` is by member, and ``values`` by partition. Return the record and each partition's change."""
        self.height += 1
        contributions = [
            SignedContribution(peer=str(member), weight=count, moved=[], inputs=[], signature=b"")
            for member, count in tokens.items()
        ]
        weights, trust = self.rules.weighting.for_sum(
            contributions, self._roster, self._standings, are_updates=True
        )
        contributors = [
            Contributor(weight, each.tokens, each.agreement, each.streak, each.share, each.is_established)
            for weight, each in zip(weights, trust, strict=True)
        ]
        before = list(self._states)
        verdicts = [self._step(at, inputs, contributors) for at, inputs in values.items()]
        changes = {at: self._states[at].global_weights - before[at].global_weights for at in values}
        return self._commit(contributions, verdicts), changes

    def _step(
        self, partition: int, values: Sequence[EncodedValues], contributors: Sequence[Contributor]
    ) -> Verdict:
        count = self.partitions.size(partition)
        rule = self.rules.outer.averaging(holds_buffers=False)
        average = robust_average(
            values, contributors, self.partitions.spans(partition), rule, seed=b"%d" % self.height
        )
        codec = codec_for(self._optimizer.codec, count, [len(each.data) for each in values])
        residual = self._residuals[partition]
        total = encode_robust(average, codec, count, residual.values())
        if self.rules.error_feedback:
            residual.add(total)
        optimizer = self._optimizer.for_update(len(total.data), count)
        state = replace(self._states[partition], stage=self._stage)
        self._states[partition] = optimizer.apply(state, codec.decode(total.data, count))
        judged = average.judgement
        return Verdict(
            agreements=judged.agreements,
            too_long=judged.too_long,
            opposed=judged.opposed,
            dispersion=average.correction.dispersion or UNSET,
        )

    def _commit(self, contributions: list[SignedContribution], verdicts: list[Verdict]) -> MergeRecord:
        """The record has only what the next step and the learning rates depend on."""
        self._contributions += len(contributions)
        self._rejected += len(rejected_by(verdicts))
        self._standings = next_standings(
            self._standings,
            contributions,
            verdicts,
            height=self.height,
            roster=self._roster,
            rotation=self.rules.agreed_rotation,
        )
        dispersions = [each.dispersion for each in verdicts if each.dispersion]
        record = MergeRecord(
            run=b"",
            parent=b"",
            height=self.height,
            point=0,
            ballot=Ballot(0, ""),
            contributors=contributions,
            results=[],
            moved=[],
            updates=[],
            roster=[RosterEntry(peer, self.height) for peer in self._roster],
            absent=[],
            participants_total=0,
            review=Review(
                verdicts=verdicts, signatures=[], standings=self._standings, rollback_height=0, restores=0
            ),
            dispersion=round(statistics.median(dispersions)) if dispersions else UNSET,
        )
        self._stage = self.rules.outer.stage_after(record)
        return record
