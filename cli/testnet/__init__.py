"""``gossamer testnet``: run a swarm of real node processes on one machine."""
