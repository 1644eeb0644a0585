"""The layout of a run's trained weights, for a node that starts without a trainer to report it.

Deriving the layout of a Hugging Face model needs transformers, so nodes store it, and a keeper asks a member for it.
"""

import contextlib
from collections import Counter
from itertools import pairwise

import structlog
import trio

from gossamer.common.errors import GossamerError, MalformedMessage
from gossamer.gossip.discovery.messages import Layout
from gossamer.gossip.disk import Disk
from gossamer.gossip.stored_file import HASHED_JSON, StoredFile
from gossamer.node.downloads.providers import RETRY_S, BaseProviders
from gossamer.node.model.requests import ModelFacts
from gossamer.training.layout import ParameterLayout
from gossamer.training.spec.models import PARAMETERS_MAX
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.tensor_table import TensorEntry, pack_table, unpack_table

FILE = StoredFile("layout.json", Layout, HASHED_JSON)
ASK_S_MAX = 300.0
"""A member answers only once it has loaded its model."""

log = structlog.get_logger()


def pack_layout(layout: ParameterLayout) -> Layout:
    entries = [TensorEntry(span.name, span.shape, span.kind) for span in layout.spans]
    return Layout(tensors=pack_table(entries), bounds=list(layout.bounds))


def unpack_layout(packed: Layout, spec: RunSpec) -> ParameterLayout:
    """Raises MalformedMessage, because ``packed`` may come from a peer."""
    try:
        flat = ParameterLayout.of_table(unpack_table(packed.tensors))
    except ValueError as error:
        raise MalformedMessage(str(error)) from error
    bounds, ends = packed.bounds, {span.stop for span in flat.spans}
    if flat.total > PARAMETERS_MAX or flat.has_buffers or len(bounds) != spec.exchange.fragments + 1:
        raise MalformedMessage("the layout does not fit the run spec")
    is_ordered = all(start < stop and stop in ends for start, stop in pairwise(bounds))
    if not is_ordered or (bounds[0], bounds[-1]) != (0, flat.total):
        raise MalformedMessage("the fragments of the layout do not match its tensors")
    return ParameterLayout(flat.spans, tuple(bounds))


async def read_layout(disk: Disk, spec: RunSpec) -> ParameterLayout | None:
    if (packed := await FILE.load(disk)) is not None:
        with contextlib.suppress(MalformedMessage):
            return unpack_layout(packed, spec)
    return None


async def store_layout(disk: Disk, layout: ParameterLayout) -> None:
    with contextlib.suppress(OSError):  # The next start obtains it again.
        await FILE.write(disk, pack_layout(layout))


async def fetch_layout(
    providers: BaseProviders, spec: RunSpec, known: ParameterLayout | None
) -> ParameterLayout:
    """Return the layout that most members report, or else the ``known`` one. Raises GossamerError."""
    log.info("asking the members for the shapes of the weights", activity=True)
    with trio.move_on_after(ASK_S_MAX):
        while providers.has_peers:
            votes: Counter[ParameterLayout] = Counter()
            for packed in await providers.layouts():
                with contextlib.suppress(MalformedMessage):
                    votes[unpack_layout(packed, spec)] += 1
            if votes:
                return votes.most_common(1)[0][0]
            if known:
                break
            await trio.sleep(RETRY_S)
    if known:
        return known
    raise GossamerError(
        "no member has reported the shapes of this run's weights",
        why="a node with --no-train has no model to derive them from",
        fix="while a member with gossamer 0.3 or later is running, type: gossamer join 'INVITE' --no-train",
    )


def facts_without_model(spec: RunSpec, layout: ParameterLayout) -> ModelFacts:
    model = spec.model
    total = model.parameters + (layout.total if spec.lora else 0)
    trained = layout.total if layout.total < total else None
    return ModelFacts(device="", parameters=total, parameters_trained=trained, unit=model.unit)
