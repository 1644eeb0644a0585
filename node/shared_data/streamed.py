"""Shared data that stays on the Hugging Face hub. The run spec pins its commit and the hash of its listing."""

import msgspec

from gossamer.node.downloads.hub_data import HubDataError, find_files
from gossamer.node.downloads.hub_streams import HubStream, listing_of
from gossamer.node.shared_data.from_hub import name_in
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.spec.shared_data import LISTING_BYTES_MAX, SharedDataSpec


def section_of(stream: HubStream) -> SharedDataSpec:
    return SharedDataSpec(
        name=stream.repository,
        revision=stream.commit,
        streamed=True,
        size_bytes=stream.size,
        listing=stream.digest.hex(),
        listing_bytes=min(LISTING_BYTES_MAX, len(msgspec.msgpack.encode(stream))),
    )


def streamed_location(shared: SharedDataSpec) -> DataLocation:
    """Ask the hub for the listing, unless this machine has it. Raises GossamerError."""
    name = name_in(shared)
    if (stream := HubStream.stored(name)) is None and (stream := HubStream.of(name, find_files(name))):
        stream.store(name)
    if stream is None or (stream.digest.hex(), stream.size) != (shared.listing, shared.size_bytes):
        raise HubDataError(
            f"the hub's copy of {shared.name} is not the data of this run",
            why="the list of its files does not have the hash in the run spec",
            fix="ask the run's founder for an invite to a new run",
        )
    return stream.location(listing_of(name))
