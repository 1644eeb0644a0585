"""Is a public swarm still found by name long after its start, in a DHT of kubo nodes?

One member finishes a tiny run with ``--public`` and stays up. Another host runs ``gossamer swarms --public`` at
intervals. Needs root, nftables and kubo, and almost no CPU.

Usage: python -m benchmarks.network.public_lifetime [--minutes 40] [--every 4] [--hidden] [--ipfs PATH]
"""

import argparse
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.internet import Host, Place, Unavailable, internet
from benchmarks.network.kubo import add_ipfs_option, kubo_network
from tests.process.single_node import SingleNode
from tests.process.swarm import FOR_STRANGERS, with_steps

KUBO_PLACES = [Place(subnet, 100) for subnet in (1, 2, 3)]
NAME = "process-test"
LOOKUP_TIMEOUT_S = 120


def is_listed(host: Host, home: Path, options: list[str]) -> bool:
    """Return whether ``gossamer swarms`` on ``host`` lists the swarm."""
    command = host.command(sys.executable, "-P", "-m", "gossamer", "swarms", "--home", home, *options)
    done = subprocess.run(command, capture_output=True, text=True, timeout=LOOKUP_TIMEOUT_S, check=False)
    return NAME in done.stdout


def measure(folder: Path, ipfs: str, minutes: list[int], *, hidden: bool) -> int:
    """Look the swarm up at each of ``minutes`` after its start, and return how often it was found."""
    spec_file = folder / "run.toml"
    spec_file.write_text(with_steps(20, FOR_STRANGERS))
    places = [*KUBO_PLACES, Place(4, 20, hidden=hidden), Place(5, 20, hidden=True)]
    found = 0
    with internet(places) as (*servers, home, visitor), kubo_network(ipfs, servers, folder) as kubos:
        public = ["--public", "--bootstrap", kubos[0].address]
        member = SingleNode(folder, "member", namespace=home.namespace)
        with member.running("--run", str(spec_file), "--threads", "1", *public):
            start_s = time.perf_counter()
            for minute in minutes:
                time.sleep(max(0.0, start_s + 60 * minute - time.perf_counter()))
                listed = is_listed(visitor, folder / "visitor", public)
                found += listed
                outcome = "found" if listed else f"NOT found; the member's log ends: {member.log_tail()}"
                print(f"after {minute} min: {outcome}", flush=True)
    return found


def main() -> int:
    """Return 1 if any lookup failed."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--minutes", type=int, default=40, help="time of the last lookup")
    parser.add_argument("--every", type=int, default=4, help="minutes between lookups")
    parser.add_argument("--hidden", action="store_true", help="put the member behind NAT, with no open port")
    add_ipfs_option(parser)
    options = parser.parse_args()
    minutes = [*range(options.every, options.minutes, options.every), options.minutes]
    try:
        with tempfile.TemporaryDirectory(prefix="gossamer-lifetime-") as folder:
            found = measure(Path(folder), options.ipfs, minutes, hidden=options.hidden)
    except Unavailable as error:
        sys.exit(str(error))
    print(f"found by name in {found} of {len(minutes)} lookups, the last after {options.minutes} min")
    return int(found < len(minutes))


if __name__ == "__main__":
    sys.exit(main())
