"""The probe logs of one-byte mode: hash-chained, signed batches of probes, replicated to all members."""
