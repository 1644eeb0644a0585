"""Builds a node in the mode that its run spec selects, for both the daemon and the simulator."""

from collections.abc import Callable
from functools import partial
from typing import cast

from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.gossip.blobs.server import BlobServer
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.one_byte.adapter_mode import AdapterMode
from gossamer.node.one_byte.gradients import TrainerGradients
from gossamer.node.one_byte.mode import ONE_BYTE_PACE, OneByteMode
from gossamer.node.runtime import NodeOptions, Runtime
from gossamer.node.state.persistent_state import NodeState
from gossamer.node.trainer.builtin_handle import BuiltinHandle
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.trainer.program_handle import ProgramHandle
from gossamer.node.weights.drivers import BuiltinDriver, ProgramDriver
from gossamer.node.weights.exchanges.plugin import PeerExchanges
from gossamer.node.weights.mode import WeightsMode
from gossamer.p2p.transport import PeerId
from gossamer.training.one_byte.adapter_learner import AdapterLearner
from gossamer.training.one_byte.learner import ProbeLearner
from gossamer.training.one_byte.subspace import Subspace
from gossamer.training.spec.run_spec import RunSpec, run_id
from gossamer.training.spec.sections import OneByteSpec


def build_node(
    runtime: Runtime,
    options: NodeOptions,
    *,
    spec: RunSpec,
    state: NodeState,
    learner: TrainerHandle | ProbeLearner,
    eligible: Callable[[PeerId], bool] = lambda peer: True,
    blobs: BlobServer | None = None,
) -> Node[Mode]:
    """``learner`` must suit the spec's mode. ``eligible`` restricts the members that the node may mix with."""
    build_mode: Callable[[Node[Mode]], Mode]
    if isinstance(learner, AdapterLearner):
        build_mode, pace = partial(AdapterMode, learner=learner), ONE_BYTE_PACE
    elif isinstance(spec.one_byte, OneByteSpec):
        build_mode, pace = partial(OneByteMode, learner=cast(ProbeLearner, learner)), ONE_BYTE_PACE
    else:
        assert isinstance(learner, BuiltinHandle | ProgramHandle)
        driver = (
            partial(ProgramDriver, program=learner)
            if isinstance(learner, ProgramHandle)
            else partial(BuiltinDriver, trainer=learner)
        )
        exchanges = partial(PeerExchanges, eligible=eligible)
        build_mode = partial(
            WeightsMode, trainer=learner, state=state, build_driver=driver, build_exchanges=exchanges
        )
        pace = 1.0
    return Node(
        runtime,
        options,
        spec=spec,
        state=state,
        learner=learner,
        build_mode=build_mode,
        pace=pace,
        blobs=blobs,
    )


def build_adapter_learner(
    spec: RunSpec, trainer: BuiltinHandle, subspace: Subspace, *, packed: Data, start: Tensor | None
) -> AdapterLearner:
    """Return the learner of a one-byte run with adapters. ``packed`` is ``subspace`` as the trainer receives it."""
    return AdapterLearner(spec, TrainerGradients(trainer, packed), subspace, run=run_id(spec), start=start)
