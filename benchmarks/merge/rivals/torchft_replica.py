"""One torchft replica that repeatedly averages a vector with the others, and prints the time of each round.

python torchft_replica.py LIGHTHOUSE NUMBER VALUES ROUNDS
"""

import json
import os
import sys
import time
from datetime import timedelta

os.environ["GLOO_SOCKET_IFNAME"] = "lo"

import torch
from torch.distributed import TCPStore
from torchft import Manager, ProcessGroupGloo

TIMEOUT = timedelta(seconds=60)


def main() -> None:
    """Run the rounds. Each one forms a quorum, all-reduces, and votes on the commit."""
    lighthouse, number, values, rounds = sys.argv[1], *map(int, sys.argv[2:])
    os.environ["TORCHFT_LIGHTHOUSE"] = lighthouse
    torch.set_num_threads(1)
    own = torch.randn(values, generator=torch.Generator().manual_seed(number))
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=TIMEOUT),
        min_replica_size=1,
        use_async_quorum=False,
        load_state_dict=lambda _: None,
        state_dict=dict,
        replica_id=str(number),
        timeout=TIMEOUT,
        quorum_timeout=TIMEOUT,
        store_addr="127.0.0.1",
        store_port=store.port,
        rank=0,
        world_size=1,
        hostname="127.0.0.1",
    )
    seconds = []
    for _ in range(rounds):
        began_s = time.perf_counter()
        manager.start_quorum(allow_heal=False)
        manager.wait_quorum()
        average = own.clone()
        manager.allreduce(average).wait()
        assert manager.should_commit()
        seconds.append(time.perf_counter() - began_s)
    print(json.dumps(seconds), flush=True)
    os._exit(0)  # Otherwise its threads keep waiting for the other replicas.


if __name__ == "__main__":
    main()
