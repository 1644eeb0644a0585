"""The listing of shared data comes from a stranger, who may have written it by hand."""

import re

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossamer.node.shared_data.listing import FILES_MAX, Listing
from gossamer.training.data.documents import DataError
from gossamer.training.spec.shared_data import SharedDataSpec

FILE = {"split": "train", "format": ".jsonl", "size": 100, "segments": ["ab" * 32]}
SHARED = SharedDataSpec(size_bytes=100, listing="00" * 32, listing_bytes=1)
LOCAL_NAME = r"(train|validation)-\d{5}\.[a-z]+"


def encoded(*files):
    return cbor2.dumps({"files": files}, canonical=True)


def test_local_names_do_not_depend_on_the_path_on_the_hub():
    listing = Listing.from_bytes(encoded(FILE | {"hub_path": "data/identity.key"}), SHARED)
    assert listing.hub_paths == {"train-00000.jsonl": "data/identity.key"}


@pytest.mark.parametrize(
    "change",
    [
        {"name": "../../identity.key"},
        {"split": "../train"},
        {"format": "/../../config.toml"},
        {"format": ".py"},
        {"size": 101},
        {"size": 0, "segments": []},
        {"segments": ["ab" * 32] * 2},
        {"segments": ["zz" * 32]},
        *({"hub_path": path} for path in ("../../../api/whoami", "/etc/passwd", "a//b", "a\\b", "a\nb", "")),
    ],
    ids=str,
)
def test_a_bad_entry_is_refused(change):
    with pytest.raises(DataError, match="cannot be used"):
        Listing.from_bytes(encoded(FILE | change), SHARED)


@pytest.mark.parametrize("count", [0, FILES_MAX + 1])
def test_the_number_of_files_is_bounded(count):
    shared = SharedDataSpec(size_bytes=max(1, 100 * count), listing="00" * 32, listing_bytes=1)
    with pytest.raises(
        DataError,
    ) as refused:
        Listing.from_bytes(encoded(*[FILE] * count), shared)
    assert "malformed" in refused.value.why


@given(st.integers(0, 200), st.integers(0, 8), st.binary(max_size=8))
def test_damaged_bytes_are_refused_or_yield_plain_names(start, removed, inserted):
    data = encoded(FILE | {"hub_path": "data/a.jsonl"})
    try:
        listing = Listing.from_bytes(data[:start] + inserted + data[start + removed :], SHARED)
    except DataError:
        return
    assert listing.size == SHARED.size_bytes
    assert all(re.fullmatch(LOCAL_NAME, file.name) for file in listing.local_files)
