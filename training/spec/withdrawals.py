"""The ``[[withdrawals]]`` of a run spec. Docstrings here are user documentation."""

from collections.abc import Iterable
from typing import Annotated, Literal

from msgspec import UNSET, Meta, UnsetType

from gossamer.training.spec.models import Section

WITHDRAWALS_MAX, CUTS_MAX = 128, 128
FINGERPRINTS_BYTES_MAX = 64 << 20
"""Enough for about 400 MB of text."""
LISTING_DIGITS = 16

_Count = Annotated[int, Meta(ge=0, le=2**53)]
_Listing = Annotated[str, Meta(pattern=rf"^[0-9a-f]{{{LISTING_DIGITS}}}\Z")]


class WithdrawalSpec(Section, frozen=True, kw_only=True):
    """Text that a steward has withdrawn, or has admitted again. `gossamer train change` writes it."""

    hash: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
    """Hash of the text's fingerprints, which members fetch from each other."""
    size_bytes: Annotated[int, Meta(ge=0, le=FINGERPRINTS_BYTES_MAX, multiple_of=8)]
    """Size of the fingerprints. It is 0 for a source that is streamed or too large to have any."""
    text_bytes: _Count
    """How much of the run's data it concerned."""
    at: Annotated[int, Meta(ge=0, le=2**34)]
    """Its time in seconds since the Unix epoch."""
    sources: Annotated[tuple[_Listing, ...], Meta(max_length=8)] = ()
    """The beginnings of the `listing` of the sources that had the text."""
    admits: Literal[True] | UnsetType = UNSET
    """Present if the text is admitted again."""


class CutSpec(Section, frozen=True):
    """How a source follows from one from which text was withdrawn, so that a member need not download it again."""

    source: _Listing
    """The beginning of the earlier source's `listing`."""
    spans: Annotated[tuple[tuple[_Count, _Count], ...], Meta(max_length=CUTS_MAX)]
    """The ranges of bytes that are cut out of its documents."""


def withdrawing(entries: Iterable[WithdrawalSpec]) -> list[WithdrawalSpec]:
    return [each for each in entries if not each.admits]
