"""Three real nodes train with differential privacy through two crashes, export one model, and continue the run."""

import contextlib
import json
import re
from pathlib import Path

import pytest
import trio

from gossamer.cli.testnet.node_process import free_ports
from gossamer.node.runs.past_runs import past_run
from gossamer.node.runs.stored_run import StoredRun
from gossamer.training.privacy.accountant import History, NoisySteps, combined, epsilon_of
from gossamer.training.privacy.ledger import Ledger
from tests.process.single_node import SingleNode
from tests.process.swarm import gossamer, until
from tests.training.private_runs import RECORDS, write_records
from tests.training.tiny_models import save_model

pytestmark = pytest.mark.system

STEPS, BATCH = 60, 28


async def command(node: SingleNode, *arguments: str | Path) -> str:
    result = await trio.to_thread.run_sync(gossamer, *arguments, "--home", node.home.data_folder)
    assert result.returncode == 0, result.stderr
    return result.stdout


async def merged_steps(observer: SingleNode, member: SingleNode) -> int:
    """Return the steps of ``member`` that have reached the merge records of ``observer``."""
    home = observer.home
    stored = await StoredRun.open(home, past_run(home, home.last_run()))
    return stored.history.counter.current.tokens.get(member.peer, 0) // BATCH


def charged(node: SingleNode, *runs: bytes) -> History:
    accounts = map(Ledger(node.home.privacy_folder).account, runs)
    return combined(
        NoisySteps(each.noise, each.rate, each.steps) for account in accounts for each in account.charges
    )


async def test_three_members_finish_through_crashes_and_the_budget_carries_over(
    tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setenv("PACED_STEP_S", "0.2")
    save_model(tmp_path / "model", "llama")
    founder, strict, crashing = nodes = [
        SingleNode(tmp_path, name) for name in ("founder", "strict", "crashing")
    ]
    own = {
        node: (
            *(
                "--data",
                str(write_records(tmp_path / f"{node.name}.jsonl", [f"{node.name} {r}" for r in RECORDS])),
            ),
            *("--listen", f"/ip4/127.0.0.1/tcp/{port}", "--display-name", node.name),
        )
        for node, port in zip(nodes, free_ports(3), strict=True)
    }
    job = ("--model", str(tmp_path / "model"), "--epsilon", "8", "--steps", str(STEPS), "--wait-for", "3")
    with contextlib.ExitStack() as running:
        running.enter_context(founder.running(*job, *own[founder]))
        await until([founder], lambda statuses: statuses[0].phase == "waiting")
        invite = json.loads(await command(founder, "invite", "--json"))["invite"]
        running.enter_context(strict.running(invite, "--epsilon", "3", *own[strict], verb="join"))
        run, sent = founder.home.last_run(), 0
        for start in (crashing.running(invite, *own[crashing], verb="join"), crashing.running()):
            with start:  # The end of the block kills the node.
                while await merged_steps(founder, crashing) < sent + 4:
                    await until(nodes, lambda statuses: statuses[0].phase != "finished")
                    await trio.sleep(0.25)
            sent = await merged_steps(founder, crashing)
            assert Ledger(crashing.home.privacy_folder).spent(run).steps >= sent
        running.enter_context(crashing.running())
        statuses = await until(nodes, lambda statuses: all(each.result for each in statuses))

        for node, status, limit in zip(nodes, statuses, (8, 3, 8), strict=True):
            history, sent = charged(node, run), await merged_steps(founder, node)
            print(f"{node.name}: {sent} steps merged, {status.privacy.steps} charged, {status.privacy.text}")
            assert 0 < sent <= status.privacy.steps == sum(each.steps for each in history) <= STEPS
            assert epsilon_of(history, 1e-5) <= status.privacy.epsilon + 1e-6 <= limit + 1e-6
            assert status.result.loss_after is not None
            assert all(peer.loss is None for peer in status.peers)
            await command(node, "export", "--out", tmp_path / f"{node.name}-export")
        assert re.search(r"privacy .*strict \S+ [23]\.\d\d", await command(founder, "status"))
        print(await command(crashing, "status"))

    exports = [tmp_path / f"{node.name}-export" for node in nodes]
    assert len({(each / "adapter_model.safetensors").read_bytes() for each in exports}) == 1
    card = (exports[0] / "README.md").read_text()
    print(card)
    assert re.search(r"\| strict .* \| [23]\.\d\d \|", card)
    assert f"{statuses[0].result.loss_after:.4f}" not in card
    assert "to learn from" not in card
    assert not list(exports[0].glob("*.png"))

    more = tmp_path / "more.toml"
    refused = await trio.to_thread.run_sync(
        gossamer, "train", "continue", more, "--home", founder.home.data_folder
    )
    assert "earlier runs have spent" in " ".join(refused.stderr.split())
    assert "--epsilon 12" in await command(
        founder, "train", "continue", more, "--epsilon", "12", "--steps", "10"
    )
    with founder.running("--run", str(more), "--epsilon", "12", *own[founder]):
        (status,) = await until([founder], lambda statuses: statuses[0].result is not None)
    total = epsilon_of(charged(founder, run, founder.home.last_run()), 1e-5)
    assert 11.5 < total <= status.privacy.epsilon + 1e-6 <= 12
