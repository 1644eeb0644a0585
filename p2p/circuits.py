"""The addresses of relayed peers. Reading them must not load libp2p, which takes a second."""

from gossamer.p2p.transport import PeerId

CIRCUIT = "p2p-circuit"


def split_circuit(address: str) -> tuple[str, PeerId] | None:
    """Split ``ADDRESS/p2p/RELAY/p2p-circuit`` into the relay's address and id. Return None for any other address."""
    relay_address, _, rest = address.partition("/p2p/")
    match rest.split("/"):
        case [relay, last] if last == CIRCUIT:
            return relay_address, PeerId(relay)
    return None


def circuit_address(relay_address: str, relay: PeerId) -> str:
    return f"{relay_address}/p2p/{relay}/{CIRCUIT}"
