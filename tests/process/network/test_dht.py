"""A real node joins by run id through the DHT, knowing only the address of a node in another run."""

from pathlib import Path

import pytest

from gossamer.cli.testnet.node_process import free_ports
from gossamer.training.spec.run_spec import load_run_spec, run_id
from tests.process.single_node import SingleNode, running
from tests.process.swarm import until, with_steps


@pytest.mark.system
async def test_a_run_is_joined_by_its_id_through_a_node_of_another_run(tmp_path: Path) -> None:
    specs = [tmp_path / "theirs.toml", tmp_path / "ours.toml"]
    for steps, file in zip((100, 200), specs, strict=True):
        file.write_text(with_steps(steps))
    run = run_id(load_run_spec(specs[1])).hex()
    gate, member, newcomer = (SingleNode(tmp_path, name) for name in ("gate", "member", "newcomer"))
    addresses = [f"/ip4/127.0.0.1/tcp/{port}" for port in free_ports(3)]
    known = f"{addresses[0]}/p2p/{gate.peer}"
    join = ["-m", "gossamer", "join", "--home", str(newcomer.home.data_folder), "--bootstrap-only", run]
    with (
        gate.running("--bootstrap-only", "--no-private", "--run", str(specs[0]), "--listen", addresses[0]),
        member.running(
            "--bootstrap-only",
            "--no-private",
            "--run",
            str(specs[1]),
            "--listen",
            addresses[1],
            "--bootstrap",
            known,
        ),
    ):
        await until([gate, member], lambda statuses: True)
        with running(
            [*join, "--listen", addresses[2], "--bootstrap", known], tmp_path / "join.log"
        ) as process:
            newcomer.process = process
            (status,) = await until([newcomer], lambda statuses: not statuses[0].problem)
        assert status.run_id == run
        assert status.refusals.get("wrong-run", 0) <= 2
