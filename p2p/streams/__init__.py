"""Protocol negotiation, message framing and RPC on top of any transport."""
