"""Messages of the discovery protocols: hello, reachability, the DHT, adverts and overviews."""

from typing import Annotated

from msgspec import UNSET, Meta, UnsetType

from gossamer.gossip.messages import Address, Count, GossipMessage, Hash, Label, PeerText, Signature
from gossamer.p2p.transport import ProtocolName

PROTOCOL_VERSION = 4
"""The number of the rules by which members merge. Neighbors must have the same."""
OTHER_PLAN = "other-plan"
"""Refuses the hello of a peer in another run with the same first run. The two then exchange their decisions."""

HELLO_PROTOCOL = ProtocolName("/gossamer/hello/1")
DHT_PROTOCOL = ProtocolName("/gossamer/dht/1")
REACH_PROTOCOL = ProtocolName("/gossamer/reach/1")
ADVERTS_PROTOCOL = ProtocolName("/gossamer/adverts/1")
OVERVIEW_PROTOCOL = ProtocolName("/gossamer/overview/1")
LAYOUT_PROTOCOL = ProtocolName("/gossamer/layout/1")


# --- hello: the first exchange on every connection ------------------------------------------------------------


class Hello(GossipMessage, frozen=True, kw_only=True):
    """Sent by each side of a new connection. The reply is the other side's Hello, or a refusal.

    Peers of different runs disconnect.
    """

    run: Hash
    version: Count
    agent: Label
    addresses: Annotated[list[Address], Meta(max_length=8)]
    first: Hash | UnsetType = UNSET
    """After a ``ChangePlan``, the id of the first run."""


class WantSpec(GossipMessage, frozen=True):
    """Request the run spec whose canonical encoding hashes to ``run``, which may be the first run of the peer's."""

    run: Hash


class SpecBytes(GossipMessage, frozen=True):
    """A canonically encoded run spec. The receiver verifies its hash."""

    spec: Annotated[bytes, Meta(max_length=64 << 10)]
    is_full: bool | UnsetType = UNSET
    """True if a hello from the caller would be refused with ``full``."""


class WantPeers(GossipMessage, frozen=True):
    """Peer exchange: request the heartbeats of up to ``count`` members, which carry signed addresses.

    The reply is a Registers message.
    """

    count: Annotated[int, Meta(ge=1, le=64)]


# --- reachability: whether others can dial a peer ---------------------------------------------------------------


class WantDialBack(GossipMessage, frozen=True):
    """Ask a connected peer to dial the sender's observed IP address at the ports of these addresses."""

    addresses: Annotated[list[Address], Meta(min_length=1, max_length=8)]


class DialBack(GossipMessage, frozen=True):
    """The requester's observed IP address, and the addresses on that host at which it answered."""

    host: Annotated[str, Meta(min_length=2, max_length=64)]
    answered: Annotated[list[Address], Meta(max_length=8)]


# --- the DHT: finding the members of a run through nodes of any run -------------------------------------------


DHT_BUCKET_MAX = 8
"""Kademlia's k: the size of a bucket, the number of contacts in a reply, and the number of replicas of a record."""
DHT_RECORDS_PER_REPLY_MAX = 16

DhtAddresses = Annotated[list[Address], Meta(min_length=1, max_length=8)]


class DhtContact(GossipMessage, frozen=True):
    """A DHT node and its addresses."""

    peer: PeerText
    addresses: DhtAddresses


class ProviderRecord(GossipMessage, frozen=True):
    """States that ``peer`` is in the run behind ``key`` and can be dialled at ``addresses`` until the record
    expires.

    The signature's purpose is ``gossamer/provider/1``, and its payload is a canonically encoded ProviderClaim.
    """

    key: Hash
    peer: PeerText
    addresses: DhtAddresses
    expires_unix_s: Count
    signature: Signature


class ProviderClaim(GossipMessage, frozen=True):
    """The payload of a provider record's signature: all of its other fields."""

    key: Hash
    peer: PeerText
    addresses: DhtAddresses
    expires_unix_s: Count


class Find(GossipMessage, frozen=True):
    """Request the provider records for ``key`` and the contacts closest to it. The reply is a FindReply."""

    key: Hash
    addresses: Annotated[list[Address], Meta(max_length=8)]
    """The addresses at which the sender serves the DHT. Empty if it is only a client."""


class FindReply(GossipMessage, frozen=True, tag="Found"):
    """A sample of the stored provider records for the key, and the closest known contacts."""

    records: Annotated[list[ProviderRecord], Meta(max_length=DHT_RECORDS_PER_REPLY_MAX)]
    closer: Annotated[list[DhtContact], Meta(max_length=DHT_BUCKET_MAX)]


class Provide(GossipMessage, frozen=True):
    """Ask a node to store the sender's own provider record. The node replies with ``Ack``."""

    record: ProviderRecord


# --- adverts: finding swarms through nodes of any run ---------------------------------------------------------


ADVERTS_PER_REPLY_MAX = 256
ADVERT_BYTES_MAX = 4608
"""Exceeds the size of any advert with valid fields and dialable addresses."""
PackedAdvert = Annotated[bytes, Meta(min_length=1, max_length=ADVERT_BYTES_MAX)]
"""One line of a swarm list, encoded as UTF-8."""


class WantAdverts(GossipMessage, frozen=True):
    """Request the adverts of open swarms that a peer knows. The reply is an Adverts message."""

    count: Annotated[int, Meta(ge=1, le=ADVERTS_PER_REPLY_MAX)]


class Adverts(GossipMessage, frozen=True):
    """The peer's own advert, if it has one, followed by a random sample of its stored adverts."""

    adverts: Annotated[list[PackedAdvert], Meta(max_length=ADVERTS_PER_REPLY_MAX)]


# --- overview: looking at a swarm without joining it ----------------------------------------------------------


MODEL_CONFIG_CHARS_MAX = 64 << 10
WAITING, TRAINING, FINISHED = "waiting", "training", "finished"


class WantOverview(GossipMessage, frozen=True):
    """Ask a member of ``run`` for its Overview."""

    run: Hash


class Overview(GossipMessage, frozen=True):
    """What a member reports about its swarm, beyond the run spec. The receiver cannot verify it."""

    state: Label
    """WAITING, TRAINING or FINISHED."""
    members: Count
    step: Count
    remaining_s: Count | None
    trained: Count
    """The number of parameters that are merged."""
    model_bytes: Count
    """The size of the base model's files."""
    model_config: Annotated[str, Meta(max_length=MODEL_CONFIG_CHARS_MAX)]
    """The config.json of a Hugging Face model. Empty for other models, and if it is too long."""
    merge_bytes: Count | None
    """What one more member would send in a merge. It would receive as much."""
    bytes_per_day: Count | None
    """The same for a day, at the highest pace that the present members allow."""


class WantLayout(GossipMessage, frozen=True):
    """Ask a member of ``run`` for the Layout of the trained weights."""

    run: Hash


class Layout(GossipMessage, frozen=True):
    """The tensors in the flat vector of trained weights, and the offsets at which its fragments begin and end."""

    tensors: Annotated[str, Meta(max_length=1 << 19)]
    """Packed like ``model.tensors`` in a run spec."""
    bounds: Annotated[list[Count], Meta(max_length=1025)]
