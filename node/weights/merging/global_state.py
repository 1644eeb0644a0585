"""The global weights that a node holds, and the merge that they come from. No I/O."""

import torch

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.weights.merging.adoption import Base
from gossamer.node.weights.merging.values import MergeValues
from gossamer.training.outer.state import ModelOuterState


class GlobalState:
    def __init__(self, genesis: bytes, trainer: TrainerHandle, values: MergeValues) -> None:
        self._values = values
        self.genesis = genesis
        self.head = genesis
        """The hash of the merge whose results are held."""
        self.record: MergeRecord | None = None
        self.state: ModelOuterState | None = None
        """The global weights and outer momentum that the next merge starts from, if all members share them."""
        self.has_begun_adopting = False
        """True once this process has begun to adopt a merge, which makes recovering the previous one pointless."""
        self.recovery_failed = False
        """True if recovering the last merge failed. The checkpoint is then the best available starting point."""
        if self.lacks_initial_weights and not trainer.is_released:
            slices = map(values.partitions.slice_of, range(len(values.partitions)))
            self.state = ModelOuterState.initial(map(trainer.peek, slices))

    def advance(self, head: bytes, record: MergeRecord, state: ModelOuterState) -> None:
        self.head = head
        self.record = record
        self.state = state

    @property
    def merge(self) -> Base:
        return Base(self.head, self.record, self.state)

    @property
    def lacks_initial_weights(self) -> bool:
        """True if the first merge would start from weights that only a trainer can build, and none has run yet."""
        return self.state is None and self._values.shape.uses_updates(first=True)

    def set_initial_weights(self, weights: torch.Tensor) -> None:
        if self.lacks_initial_weights:
            self.state = self.initial_state(weights)

    def initial_state(self, weights: torch.Tensor) -> ModelOuterState:
        return ModelOuterState.initial(torch.split(weights, self._values.partitions.sizes))

    @property
    def is_recovering(self) -> bool:
        """True until the weights of any merge are loaded, or have turned out to be missing."""
        return self.head == self.genesis and not self.recovery_failed

    def holds(self, record: bytes) -> bool:
        return self.state is not None and self.head == record

    def base_of(self, parent: bytes) -> ModelOuterState | None:
        """Return the state to update, or None if the round averages weights. Raises GossamerError if not held."""
        if not self._values.shape.uses_updates(first=parent == self.genesis):
            return None
        if parent != self.head or self.state is None:
            raise GossamerError("this member does not have the global weights that this merge is based on")
        return self.state
