"""All limits on what a peer can make a node store, send or wait for.

``gossamer config limits`` prints them. They are not settings: only tests and scenarios use other values.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Resource limits and timeouts. One instance is passed to every component that needs them."""

    # connections and streams
    peers_max: int = 64
    """Maximum number of connected peers."""
    peers_inbound_max: int = 56
    """Maximum number of peers with inbound connections."""
    streams_per_peer_max: int = 32
    """Maximum number of inbound streams that one peer may have open."""
    dial_timeout_s: float = 10.0
    """Seconds allowed to establish a connection, including its handshake."""
    handshakes_max: int = 128
    """Maximum number of inbound connections whose handshake has not finished."""
    handshakes_per_address_max: int = 32
    """Maximum number of unfinished inbound handshakes from one IP address."""
    stream_timeout_s: float = 15.0
    """Seconds allowed to negotiate a stream's protocol, and for a write to make progress."""
    peer_silence_s: float = 12.0
    """Seconds without any data or ping reply after which a peer is disconnected."""
    receive_window_bytes: int = 1 << 20
    """Maximum unread bytes per stream (at least 256 KiB). A fast blob fetch gets 12 MiB more."""
    peer_events_max: int = 256
    """Maximum number of unread connection events per subscriber."""

    # relays
    relay_reservations_max: int = 64
    """Maximum number of peers that may hold a reservation at this node's relay."""
    relay_reservation_s: float = 3600.0
    """Seconds until a relay reservation expires unless it is renewed."""
    relay_circuits_max: int = 64
    """Maximum number of circuits that this node relays at a time."""
    relay_circuits_per_peer_max: int = 16
    """Maximum number of relayed circuits that have the same peer as source or target."""
    relay_circuit_bytes_max: int = 4 << 30
    """Bytes, in both directions together, after which a relayed circuit is closed."""
    relay_circuit_s_max: float = 6 * 3600.0
    """Seconds after which a relayed circuit is closed."""

    # messages
    frame_bytes_max: int = 1 << 20
    """Maximum size of one message."""
    cbor_depth_max: int = 8
    """Maximum nesting depth of a message."""
    call_timeout_s: float = 15.0
    """Seconds allowed for a request and its reply, unless the caller sets a shorter deadline."""

    # membership and registers
    members_max: int = 1024
    """Maximum number of members that a node tracks, including itself."""
    notice_bytes_max: int = 16 << 10
    """Maximum size of one signed register, such as a heartbeat."""
    notices_per_author_max: int = 8
    """Maximum number of signed registers stored per member."""
    notices_per_swap_max: int = 256
    """Maximum number of signed registers requested in one sync."""
    addresses_per_peer_max: int = 8
    """Maximum number of addresses that are announced, stored or dialed per peer."""
    address_chars_max: int = 256
    """Maximum length of a multiaddr in characters."""
    address_book_max: int = 4096
    """Maximum number of peers in the address book."""
    links_target: int = 8
    """Number of neighbors that a node tries to stay connected to."""

    # blobs
    shard_bytes_max: int = 8 << 30
    """Maximum size of one blob.

    Fits the initial weights of the largest model.
    """
    chunks_in_flight_per_peer: int = 4
    """Number of 1 MiB chunks requested ahead from one provider, or more if the receive window has grown to fit more."""
    chunk_turn_s: float = 300.0
    """Seconds to wait in the queue of a blob's only provider, and then for one 1 MiB chunk.

    A 250 kB/s link serves one chunk to each of ``peers_inbound_max`` peers in this time.
    """
    chunk_timeout_s: float = 30.0
    """Seconds after which a queued or slow chunk is requested from another provider, if there is one."""
    chunk_stall_s: float = 8.0
    """Seconds without any data after which the transfer of a chunk counts as stalled. While other chunks are arriving,
    it gets ``chunk_timeout_s``."""
    kept_chunks_bytes_max: int = 8 << 30
    """Maximum bytes of chunks cached from failed fetches.

    Fits the largest blob.
    """
    kept_chunks_s: float = 120.0
    """Seconds for which the chunks of a failed fetch are cached.

    A retry comes within seconds or usually not at all.
    """
    fetches_max: int = 16
    """Maximum number of blobs fetched at the same time."""

    # merges
    merging_members_max: int = 32
    """Maximum number of live members that are not paused, in a run that merges."""
    merge_participants_max: int = 1024
    """Maximum number of members that a merge message may list."""
    merge_fragments_max: int = 1024
    """Maximum number of partitions that a merge message may list."""
    merge_frame_bytes_max: int = 4 << 20
    """Maximum size of one merge message.

    A merge record lists the blobs of every contributor.
    """
    merge_records_kept: int = 64
    """Minimum number of rotations whose merge records a node retains.

    A member that is at most this far behind can verify every merge that it missed.
    """
    merge_records_kept_max: int = 1024
    """Maximum number of merge records retained, subject to ``merge_records_bytes_max``.

    Covers days in a small swarm.
    """
    merge_records_bytes_max: int = 8 << 20
    """Maximum total bytes of retained merge records, once they cover ``merge_records_kept`` rotations."""
    merge_call_timeout_s: float = 10.0
    """Maximum seconds that a proposer waits for promises and contributions. Above 268 million trained parameters,
    it grows in proportion to them."""
    merge_transfer_timeout_s: float = 600.0
    """Maximum seconds that a proposer waits for partition sums or for acknowledgements. Above 268 million trained
    parameters, it grows in proportion to them, up to an hour."""
    merge_bytes_per_s_min: int = 1 << 20
    """Transfer rate in bytes per second at which a member is in time for a merge, however fast the others are."""
    merge_turn_s: float = 1.0
    """Seconds between the turns of successive proposers."""
    merge_retry_s_max: float = 30.0
    """Maximum backoff in seconds of a proposer whose attempts keep failing."""

    # control socket
    control_line_bytes_max: int = 4 << 20
    """Maximum size of one control-socket request or reply.

    Fits the status of a swarm of ``members_max`` members with full address lists.
    """
    control_clients_max: int = 16
    """Maximum number of control-socket clients served at the same time."""


DEFAULT_LIMITS = Limits()
