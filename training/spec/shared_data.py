"""The ``[data.shared]`` section of a run spec. Docstrings here are user documentation."""

import math
from collections.abc import Iterable, Sequence
from typing import Annotated, Literal

from msgspec import UNSET, Meta, UnsetType

from gossamer.common.visible_text import visible
from gossamer.training.spec.card import LICENSE_CHARS_MAX, SOURCE_CHARS_MAX
from gossamer.training.spec.models import Section
from gossamer.training.spec.withdrawals import CutSpec

SHARED_BYTES_MAX = 4 << 40
"""Limit on the files of a run's shared data, and of any data set that is streamed from the Hub."""

LISTING_BYTES_MAX = 8 << 20
SOURCES_MAX, LABEL_CHARACTERS_MAX = 8, 64
EARLIER_TEXT = "earlier text"
"""The label of the source that holds what a continued run's predecessors have taught."""
ADDED_TEXT = "added text"
"""The beginning of the label of a source that a change of plan has added."""
FIRST_SHARE_MIN = 0.001

_Repository = Annotated[
    str, Meta(pattern=r"^[A-Za-z0-9_][A-Za-z0-9_.-]*/[A-Za-z0-9_][A-Za-z0-9_.-]*\Z", max_length=192)
]
_Word = Annotated[str, Meta(pattern=r"^[A-Za-z0-9_][A-Za-z0-9_.+=, -]*\Z", max_length=128)]

EXTRA_READING_POWER = 0.4
"""N equal members need about N to this power times one machine's tokens for its loss. This is an empirical fit."""
SHARDED_READING_POWER = 0.3
"""The same if they merge shards in rotation."""


class SharedDataSpec(Section, frozen=True, kw_only=True):
    """Members download the run's data from the Hugging Face Hub or from other members, so anyone who can join the
    run can read them. `--share-data` writes this section.
    """

    description: Annotated[str, Meta(max_length=200)] = ""
    """One line about the data, which people see before they join. You may edit it."""
    name: _Repository | UnsetType = UNSET
    """The data set's repository on the Hub. If omitted, the data is the founder's, and only members serve it."""
    revision: Annotated[str, Meta(pattern=r"^[0-9a-f]{40}\Z")] | UnsetType = UNSET
    """The commit of that repository."""
    config: _Word | UnsetType = UNSET
    """The data set's config, if one was named."""
    split: _Word | UnsetType = UNSET
    """The split to train on, if one was named."""
    slice: Annotated[str, Meta(pattern=r"^\[[0-9.%:-]{1,30}\]\Z")] | UnsetType = UNSET
    """The part of a streamed split to train on, such as `[:10%]`."""
    streamed: bool | UnsetType = UNSET
    """Each member downloads only the parts that it reads, from the Hub."""
    epochs: Annotated[float, Meta(gt=0, le=1e9)] | UnsetType = UNSET
    """The run ends before `train.steps` once its members together have read the data this many times.
    If omitted, each additional member adds epochs.
    """
    swarm_epochs_max: Annotated[float, Meta(gt=0, le=1e9)] | UnsetType = UNSET
    """A swarm reads more than `epochs` to reach one machine's loss, but at most this many epochs. If omitted,
    `epochs` holds for any number of members.
    """
    size_bytes: Annotated[int, Meta(ge=1, le=SHARED_BYTES_MAX)]
    """The size of the shared records, which a member stores, or of the streamed files."""
    listing: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
    """Hash of the list of the files and their hashes."""
    listing_bytes: Annotated[int, Meta(ge=1, le=LISTING_BYTES_MAX)]
    """Size of that list, in bytes."""
    columns: Annotated[tuple[Annotated[str, Meta(max_length=200)], ...], Meta(max_length=64)] = ()
    """The column mapping of a data set on the Hub, such as `["question=Frage"]`."""
    fitted_to: Annotated[int, Meta(ge=1, le=1 << 24)] | UnsetType = UNSET
    """The context for which the records were selected. Those that did not fit are not shared."""
    plain_completions: bool = False
    """Learn a prompt and its completion as one text. It replaces each member's setting of that name."""
    label: Annotated[str, Meta(min_length=1, max_length=LABEL_CHARACTERS_MAX)] | UnsetType = UNSET
    """What the result calls this source of a mixture. You may edit it."""
    data_source: Annotated[str, Meta(max_length=SOURCE_CHARS_MAX)] | UnsetType = UNSET
    """Where this source comes from. If omitted, `card.data_source` holds."""
    data_license: Annotated[str, Meta(max_length=LICENSE_CHARS_MAX)] | UnsetType = UNSET
    """Its license. If omitted, `card.data_license` holds."""
    made_from: _Repository | UnsetType = UNSET
    """The repository on the Hub of which these records are a part, if only members serve them."""
    cut: CutSpec | UnsetType = UNSET
    """Present if text was withdrawn from this source."""

    @property
    def epochs_max(self) -> float | None:
        """The most that any number of members read."""
        return max(self.epochs, self.swarm_epochs_max or 0.0) if self.epochs else None

    def __post_init__(self) -> None:
        if (self.name is UNSET) != (self.revision is UNSET):
            raise ValueError("name and revision require each other: set both or neither")
        if self.name is UNSET and (self.config or self.split):
            raise ValueError("config and split require name: remove them")
        if (self.streamed and self.name is UNSET) or (self.slice and not self.streamed):
            raise ValueError("slice requires streamed, which requires name: remove them")
        if not all(visible(text) == text for text in (self.description, self.label or "", *self.columns)):
            raise ValueError("label, description and columns must be printable text on one line")


class MixedSourceSpec(SharedDataSpec, frozen=True, kw_only=True):
    """A further source of a mixture. It may not set `epochs`."""

    source: Literal["text", "jsonl"]
    """The kind of its files, as for `data.source`."""
    share: Annotated[float, Meta(ge=0, lt=1)]
    """Its share of the tokens. `data.shared` has the rest. With 0, its held-out loss is only measured."""


def first_share(mixed: Iterable[float]) -> float:
    """Return what the shares of the further sources leave for the first."""
    return round(1 - math.fsum(mixed), 9)


def check_mixture(first: SharedDataSpec, mixed: Sequence[MixedSourceSpec]) -> None:
    """Raise ValueError unless these sources can be mixed."""
    sources = [first, *mixed]
    if first_share(each.share for each in mixed) < FIRST_SHARE_MIN:
        raise ValueError(f"the first source needs a share of at least {FIRST_SHARE_MIN}: lower the others")
    if any(each.epochs for each in mixed) or len({each.label for each in sources if each.label}) < len(
        sources
    ):
        raise ValueError("each source needs a label of its own, and only the first may have epochs")
    if len({each.listing for each in sources}) < len(sources):
        raise ValueError("two sources have the same files: remove one")
