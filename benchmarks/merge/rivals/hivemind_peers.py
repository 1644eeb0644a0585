"""Averages a vector repeatedly among hivemind peers, and prints the slowest peer's time for each round.

python hivemind_peers.py PEERS VALUES ROUNDS
"""

from __future__ import annotations

import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch
from hivemind import DHT, DecentralizedAverager

LOCAL_DHT: dict[str, Any] = {
    "start": True,
    "host_maddrs": ["/ip4/127.0.0.1/tcp/0"],
    "nat_port_map": False,
    "auto_nat": False,
    "use_relay": False,
}
MATCHMAKING_S = 1.0
"""An upper bound: a complete group starts earlier."""
ROUND_S_MAX = 120.0


def main() -> None:
    """Run the rounds. Each peer has its own processes, and all start a round together."""
    peers, values, rounds = map(int, sys.argv[1:])
    dhts = [DHT(**LOCAL_DHT)]
    known = [str(address) for address in dhts[0].get_visible_maddrs()]
    dhts += [DHT(initial_peers=known, **LOCAL_DHT) for _ in range(peers)]
    averagers = [
        DecentralizedAverager(
            [torch.randn(values, generator=torch.Generator().manual_seed(number))],
            dhts[1 + number],
            prefix="merge",
            target_group_size=peers,
            min_matchmaking_time=MATCHMAKING_S,
            request_timeout=0.5,
            initial_group_bits="",
            start=True,
        )
        for number in range(peers)
    ]

    def take_part(averager: DecentralizedAverager) -> float:
        began_s = time.perf_counter()
        group = averager.step(timeout=ROUND_S_MAX, allow_retries=False)
        assert group is not None
        assert len(group) == peers, "incomplete group"
        return time.perf_counter() - began_s

    with ThreadPoolExecutor(peers) as threads:
        seconds = [max(threads.map(take_part, averagers)) for _ in range(rounds)]
    print(json.dumps(seconds), flush=True)
    for averager in averagers:
        averager.shutdown()
    for dht in dhts:
        dht.shutdown()


if __name__ == "__main__":
    main()
