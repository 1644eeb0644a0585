"""One-byte mode: zeroth-order training in which members exchange one byte per probe and no weights."""
