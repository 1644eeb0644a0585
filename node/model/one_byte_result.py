"""What a one-byte run with adapters leaves in its folder: the subspace, the shared coordinates and their losses."""

from collections.abc import Sequence

from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.manifests import BlobMissing
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.disk import Disk
from gossamer.gossip.messages import BlobRef
from gossamer.node.curve.history import Curve
from gossamer.node.curve.outcome import OUTCOME_FILE, Outcome
from gossamer.node.curve.storage import read_curve
from gossamer.node.model.weights import Provenance, WeightsKind
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.training.layout import ParameterLayout
from gossamer.training.one_byte.adapter_learner import read_checkpoint, state_hash
from gossamer.training.one_byte.coordinates import padded_size, values_of
from gossamer.training.one_byte.subspace import AdaptedLayer, Subspace, adapted_layers, subspace_bytes
from gossamer.training.spec.run_spec import RunSpec


def provenance_of(outcome: Outcome, state: bytes, curve: Curve) -> Provenance:
    loss = outcome.loss_after if outcome.state == state.hex() else None
    return Provenance(outcome.tokens, outcome.loss_before, curve=curve, loss=loss, state=state)


def subspace_ref(spec: RunSpec, layers: Sequence[AdaptedLayer]) -> BlobRef:
    assert spec.one_byte
    assert spec.lora
    return BlobRef(root=bytes.fromhex(spec.one_byte.base), size=subspace_bytes(layers, spec.lora.rank))


def check_kind(which: WeightsKind) -> None:
    if which == "best":
        raise GossamerError(
            "this run has no best merge",
            why="one-byte mode has no merges",
            fix="use the current weights: --which live",
        )


async def stored_coordinates(
    disk: Disk, run: PastRun, layout: ParameterLayout, which: WeightsKind
) -> tuple[Tensor, Provenance]:
    """Return the shared coordinates in the newest checkpoint. Raises GossamerError."""
    assert run.spec.lora
    check_kind(which)
    if (checkpoint := await Checkpoints(disk).load()) is None:
        raise _incomplete(run, "no checkpoint was taken")
    size = padded_size(len(adapted_layers(layout)), run.spec.lora.rank)
    state = read_checkpoint(checkpoint.state, run.id, size).state
    outcome = await OUTCOME_FILE.load(disk) or Outcome()
    return values_of(state), provenance_of(outcome, state_hash(state), await read_curve(disk))


async def flat_adapters(
    store: BlobStore, run: PastRun, layout: ParameterLayout, coordinates: Tensor
) -> Tensor:
    """Return the adapters that ``coordinates`` stand for, in the order of ``layout``. Raises GossamerError."""
    assert run.spec.lora
    layers = adapted_layers(layout)
    try:
        subspace = Subspace(await store.get(subspace_ref(run.spec, layers)), layers, run.spec.lora)
    except BlobMissing:
        raise _incomplete(run, "its subspace is missing or damaged") from None
    return subspace.flat_adapters(coordinates, layout)


def _incomplete(run: PastRun, why: str) -> GossamerError:
    return GossamerError(
        f"the run {run.spec.name} has left no weights in this home",
        why=why,
        fix="start the node again: gossamer run",
    )
