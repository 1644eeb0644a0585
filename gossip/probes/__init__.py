"""The logs of one-byte mode: signed batches of records, spread to everybody."""
