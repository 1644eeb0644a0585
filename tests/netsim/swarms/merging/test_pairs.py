"""Pairwise averaging (NoLoCo): members converge, and a crash or a lie costs only the affected meeting."""

import statistics
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import pytest
import torch
import trio

from gossamer.netsim.learners.quadratic import Quadratic
from gossamer.netsim.world.world import World
from gossamer.node.weights.exchanges.messages import PairReceipt
from gossamer.node.weights.exchanges.pairs import MEETING_S_MAX, RECEIPTS_MAX, PairExchanger
from gossamer.node.weights.exchanges.plugin import exchanges_of
from gossamer.node.weights.mode import WeightsNode
from gossamer.p2p.transport import PeerId
from gossamer.training.inner.learner import SliceReport
from gossamer.training.spec.sections import ExchangeSpec, PairsSpec
from tests.netsim.checked_world import EXCHANGING, simulate
from tests.netsim.waiting import FINE_POLL_S, until

PAIRS = msgspec.structs.replace(
    EXCHANGING, outer=PairsSpec(), exchange=ExchangeSpec(every_steps=20, wire="fp32")
)
"""A step takes 0.1 s, so members meet every 2 s."""


def pairs_of(node: WeightsNode) -> PairExchanger:
    assert isinstance(exchanges_of(node).exchanger, PairExchanger)
    return exchanges_of(node).exchanger


def start_variance(world: World) -> float:
    """Return the variance, across running nodes, of the weights that their outer steps start from."""
    starts = torch.stack([pairs_of(machine.node)._start for machine in world.up()])  # type: ignore[arg-type]
    return starts.var(0).mean().item()


def run_checked(script: Callable[[World], Awaitable[None]], *, machines: int = 4, seed: int = 1) -> None:
    assert simulate(script, spec=PAIRS, machines=machines, seed=seed) == []


@pytest.mark.parametrize("machines", [2, 5])
def test_all_members_meet_and_converge(machines: int) -> None:
    """Pairing is random, so the meeting count and the final variance are medians over three seeds."""
    fewest_meetings: list[int] = []
    variance_ratios: list[float] = []

    async def script(world: World) -> None:
        nodes = await world.start_all()
        initial_variance = start_variance(world)
        await trio.sleep(50)
        meetings = [pairs_of(node).mixes for node in nodes]
        # With an odd number of members, one is unpaired each time.
        fewest_meetings.append(min(meetings))
        assert sum(meetings) % 2 == 0
        variance_ratios.append(start_variance(world) / initial_variance)
        assert all(pairs_of(node).one_sided == 0 for node in nodes)

    for seed in range(1, 4):
        run_checked(script, machines=machines, seed=seed)
    assert statistics.median(fewest_meetings) >= 8
    assert statistics.median(variance_ratios) < 0.35  # Single seeds give 0.1 to 0.3.


@pytest.mark.sweep(every=3)
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_meetings_preserve_the_swarm_mean(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without training, the mean of the members' momentum limits is constant, however they are paired."""
    monkeypatch.setattr(Quadratic, "run_slice", run_idle_slice)

    async def script(world: World) -> None:
        nodes = await world.start_all()
        await trio.sleep(1)
        pairs = [pairs_of(node) for node in nodes]
        for each in pairs:
            each.cancel_mixes()
        before = torch.stack([momentum_limit(each) for each in pairs]).mean(0)
        await trio.sleep(45)
        await until(lambda: not any(each._asking or each._meeting for each in pairs))
        assert min(each.mixes for each in pairs) >= 5
        after = torch.stack([momentum_limit(each) for each in pairs]).mean(0)
        torch.testing.assert_close(after, before, rtol=0, atol=1e-5)

    run_checked(script, seed=seed)


def momentum_limit(pairs: PairExchanger) -> torch.Tensor:
    """Return the weights that a member would converge to through momentum alone."""
    decay = pairs._outer.momentum
    return pairs._start + pairs._momentum * decay / (1 - decay)


def run_idle_slice(learner: Quadratic, steps: int) -> SliceReport:
    """Count steps without changing the weights."""
    learner.step += steps
    return SliceReport(steps, steps, 1.0)


def test_partner_crash_costs_only_the_current_meeting() -> None:
    async def script(world: World) -> None:
        nodes = await world.start_all()
        await until(lambda: pairs_of(nodes[0])._meeting is not None, poll_s=FINE_POLL_S)
        other = next(m for m in world.machines if m.identity.peer == pairs_of(nodes[0])._meeting.peer)  # type: ignore[union-attr]
        meetings = pairs_of(nodes[0]).mixes
        world.kill(other.number)
        await until(lambda: pairs_of(nodes[0])._meeting is None, seconds=MEETING_S_MAX + 1)
        await trio.sleep(20)
        assert pairs_of(nodes[0]).mixes > meetings

    run_checked(script)


def test_lost_receipt_counts_as_one_sided_for_the_waiting_member() -> None:
    async def script(world: World) -> None:
        nodes = await world.start_all()
        responder = pairs_of(nodes[1])
        answer = responder._on_receipt

        async def drop_reply(peer: PeerId, receipt: PairReceipt) -> PairReceipt:
            await answer(peer, receipt)
            raise trio.BrokenResourceError("the connection broke")

        responder._on_receipt = drop_reply  # type: ignore[method-assign]
        await until(lambda: sum(pairs_of(node).one_sided for node in nodes) > 0, seconds=60)
        assert responder.one_sided == 0
        assert responder.mixes > 0

    run_checked(script, machines=2)


def test_resent_receipt_is_applied_once() -> None:
    async def script(world: World) -> None:
        nodes = await world.start_all()
        flaky = pairs_of(nodes[1])
        answer, broke = flaky._on_receipt, [False]

        async def drop_every_other_reply(peer: PeerId, receipt: PairReceipt) -> PairReceipt:
            reply = await answer(peer, receipt)
            broke[0] = not broke[0]
            if broke[0]:
                raise trio.BrokenResourceError("the connection broke")
            return reply

        flaky._on_receipt = drop_every_other_reply  # type: ignore[method-assign]
        await trio.sleep(40)
        assert [pairs_of(node).one_sided for node in nodes] == [0, 0]
        assert pairs_of(nodes[0]).mixes == flaky.mixes > 3

    run_checked(script, machines=2)


def test_receipt_resent_during_a_pull_is_applied_once() -> None:
    """The responder has the slower link, so its pull outlasts the initiator's reply timeout."""

    async def script(world: World) -> None:
        nodes = await world.start_all()
        for pairs in map(pairs_of, nodes):
            pairs._pull = slowly(pairs)  # type: ignore[method-assign]
        await until(lambda: min(pairs_of(node).mixes for node in nodes) > 0, seconds=60)
        await trio.sleep(1)
        assert [pairs_of(node).mixes for node in nodes] == [1, 1]

    def slowly(pairs: PairExchanger) -> Callable[[Any], Awaitable[None]]:
        pull = pairs._pull

        async def pull_slowly(meeting: Any) -> None:
            if not pairs._asking:
                await trio.sleep(1.2 * MEETING_S_MAX / RECEIPTS_MAX)
            await pull(meeting)

        return pull_slowly

    run_checked(script, machines=2)


@pytest.mark.parametrize(
    ("corrupt", "code"),
    [
        (lambda values: values * torch.nan, "non-finite"),
        (lambda values: values * 1e6, "norm"),
        (lambda values: values[:-1], "shape"),
    ],
)
def test_invalid_values_are_rejected_with_a_reason(
    corrupt: Callable[[torch.Tensor], torch.Tensor], code: str
) -> None:
    async def script(world: World) -> None:
        nodes = await world.start_all()
        hostile = pairs_of(nodes[1])
        honest = hostile._codec

        class CorruptingCodec:
            size_bytes, decode = honest.size_bytes, honest.decode

            def encode(self, values: torch.Tensor) -> bytes:
                return honest.encode(corrupt(values))

        hostile._codec = CorruptingCodec()  # type: ignore[assignment]
        await until(lambda: nodes[0].contact.reputation.refusals[code] > 0, seconds=60)
        assert pairs_of(nodes[0]).mixes == 0

    assert {failure.checker for failure in simulate(script, spec=PAIRS, machines=2)} <= {"honest-not-banned"}


@pytest.mark.parametrize("receipt", ["of-another", "unsigned"])
def test_invalid_receipt_is_not_applied(receipt: str) -> None:
    async def script(world: World) -> None:
        nodes = await world.start_all()
        liar = pairs_of(nodes[1])
        honest = liar._receipt

        def forged(meeting: Any) -> PairReceipt:
            valid = honest(meeting)
            if receipt == "unsigned":
                return msgspec.structs.replace(valid, signature=bytes(64))
            claim = msgspec.structs.replace(valid.claim, held=valid.claim.offered)
            return msgspec.structs.replace(valid, claim=claim)

        liar._receipt = forged  # type: ignore[method-assign]
        await trio.sleep(30)
        assert pairs_of(nodes[0]).mixes == 0

    assert {failure.checker for failure in simulate(script, spec=PAIRS, machines=2)} <= {"honest-not-banned"}


def test_late_reply_costs_only_the_current_meeting() -> None:
    async def script(world: World) -> None:
        nodes = await world.start_all()
        await trio.sleep(10)
        slow = pairs_of(nodes[1])
        bring, delayed = slow._store_side, []

        async def late(own: Any) -> Any:
            if slow._meeting is not None and not delayed:
                delayed.append(True)
                await trio.sleep(MEETING_S_MAX + 1)
            return await bring(own)

        slow._store_side = late  # type: ignore[method-assign]
        while not delayed:
            await trio.sleep(1)
        mixes = slow.mixes
        await trio.sleep(3 * MEETING_S_MAX)
        assert slow.mixes > mixes

    assert simulate(script, spec=PAIRS, machines=2, checked=False) == []
