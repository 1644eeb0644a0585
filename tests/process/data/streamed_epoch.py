"""Four real nodes read one epoch of a data set of 64 Parquet files, which they stream from a mock hub on loopback.

    python -m tests.process.data.streamed_epoch

Most of each file is a column that is not trained on, so that an epoch takes minutes. The mock's CDN answers 403
for half a minute while the nodes start, and again while they train.
"""

import contextlib
import io
import json
import random
import tempfile
import time
from collections import Counter
from pathlib import Path

import numpy as np
import pyarrow
import pyarrow.parquet
import pytest
import trio
from msgspec import structs
from safetensors import safe_open

from gossamer.cli.testnet.node_process import free_ports
from gossamer.node.downloads.hub_streams import locate
from gossamer.node.planning.data_files import inspect_location
from gossamer.node.planning.shared_data import DataToShare, with_shared_data
from gossamer.node.planning.spec_file import write_run
from gossamer.training.data.sharing import stripe_sizes
from gossamer.training.spec.run_spec import parse_run_spec
from tests.node.downloads.dataset_hub import REPOSITORIES, open_dataset_hub
from tests.process.single_node import SingleNode
from tests.process.swarm import SPEC, until, with_steps

FILES, ROWS, WAIT_S = 64, 640, 1200
OUTAGE_S, OUTAGES_AFTER_REQUESTS = 30, (10, 900)


def parquet_file(number: int) -> bytes:
    rng, out = random.Random(number), io.BytesIO()
    rows = [{"text": f"Box {row} is in room {number}.", "raw": rng.randbytes(2000)} for row in range(ROWS)]
    pyarrow.parquet.write_table(
        pyarrow.Table.from_pylist(rows), out, row_group_size=64, write_statistics=False
    )
    return out.getvalue()


def write_spec(file: Path) -> None:
    text = with_steps(FILES * ROWS // 8, SPEC.replace("batch = 2", "batch = 8")).replace(
        "every_steps = 10", "every_steps = 500"
    )
    to_share = DataToShare.of(Path("acme/boxes"))
    location = locate(to_share.path, may_shard=True)
    spec = to_share.pinned_in(
        parse_run_spec(text + 'data.source = "jsonl"\n'), location, inspect_location(location)
    )
    write_run(file, with_shared_data(spec, structs.replace(spec.shared_data, epochs=1.0)))


def add_outages(hub) -> None:
    starts, end_s = [len(hub.downloads) + count for count in OUTAGES_AFTER_REQUESTS], 0.0

    def failure() -> int | None:
        nonlocal end_s
        if starts and len(hub.downloads) >= starts[0]:
            del starts[:1]
            end_s = time.perf_counter() + OUTAGE_S
            print(f"the CDN fails for {OUTAGE_S} s")
        return 403 if time.perf_counter() < end_s else None

    hub.cdn_failure = failure


def positions_of(node: SingleNode) -> list[int]:
    with safe_open(max(node.home.runs_folder.glob("*/checkpoints/*.safetensors")), "np") as checkpoint:
        return json.loads(checkpoint.metadata()["reading"])["positions"]


async def measure(folder: Path, patch: pytest.MonkeyPatch) -> None:
    files = REPOSITORIES["acme/boxes"] = {
        f"train-{number:05}.parquet": parquet_file(number) for number in range(FILES)
    }
    nodes, ports = [SingleNode(folder, name) for name in "abcd"], free_ports(4)
    with open_dataset_hub(folder, patch) as hub, contextlib.ExitStack() as stack:
        write_spec(folder / "run.toml")
        add_outages(hub)
        patch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{hub.server_address[1]}")
        patch.setenv("HF_HUB_DISABLE_TELEMETRY", "1")
        patch.delenv("HF_HUB_OFFLINE", raising=False)
        for node, port in zip(nodes, ports, strict=True):
            patch.setenv("HF_HOME", str(folder / f"hf-{node.name}"))
            patch.setenv("HF_TOKEN", node.name)
            node.home.config_file.write_text("lan = false\nupnp = false\n")
            founder = f"/ip4/127.0.0.1/tcp/{ports[0]}/p2p/{nodes[0].peer}"
            role = ("--wait-for", "4") if node is nodes[0] else ("--bootstrap", founder)
            stack.enter_context(
                node.running(
                    "--run", "run.toml", "--no-private", "--listen", f"/ip4/127.0.0.1/tcp/{port}", *role
                )
            )
        statuses = await until(
            nodes, lambda all_: all(each.phase == "finished" for each in all_), seconds=WAIT_S
        )
        for node in nodes:
            node.process.terminate()
            await trio.to_thread.run_sync(node.process.wait, WAIT_S)
    sizes = stripe_sizes(statuses[0].reading.sequences)
    read = np.minimum(np.max([positions_of(node) for node in nodes], axis=0), sizes).sum() / sizes.sum()
    print(f"read {read:.1%} of the data in {statuses[0].reading.epochs:.2f} epochs")
    downloads = Counter()
    for token, size in hub.downloads:
        downloads[token.removeprefix("Bearer ") or "planning"] += size / sum(map(len, files.values()))
    print("downloaded:", ", ".join(f"{name} {share:.1%}" for name, share in sorted(downloads.items())))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, pytest.MonkeyPatch.context() as monkeypatch:
        trio.run(measure, Path(scratch), monkeypatch)
