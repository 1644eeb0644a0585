"""A checkpoint and its account are stored and dropped together, also when the account is from an earlier release."""

import pytest

from gossamer.gossip.merge.messages import MemberWork
from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.netsim.world.disk import SimDisk
from gossamer.node.state.account import FOLDER, Account, LeftOut, SavedSlot
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.node.status import MergeReport

BASE, GENESIS = b"\1" * 32, bytes(32)
OFFER = SavedSlot(BASE, [range(4, 9), range(6, 9)], Precision.FINE, {2: b"two", 3: b"three"})
SET_ASIDE = SavedSlot(None, [range(4, 7), range(6, 7)], Precision.USUAL, {0: b"zero"})
LEFT_OUT = LeftOut(3, [], [MemberWork(peer="12D3KooW" + "a" * 44, tokens=5, dropped=0)])
STRAY = SavedSlot(None, [range(4, 5), range(6, 7)], Precision.USUAL, {1: b"one"}, LEFT_OUT)
ACCOUNT = Account(BASE, None, [4, 6], (OFFER, SET_ASIDE, STRAY), tokens=10)
REPORT = MergeReport(
    record=BASE.hex(),
    height=1,
    contributors=[],
    weights_hash="",
    contributed=True,
    loss_before=None,
    loss_merged=None,
    duration_s=0.0,
)


async def test_each_generation_has_its_own_account(autojump_clock):
    disk = SimDisk()
    checkpoints = Checkpoints(disk)
    for step, account in enumerate([ACCOUNT, ACCOUNT, Account(GENESIS)]):
        await checkpoints.save(step, b"state", account)
    assert len(disk.files_in(FOLDER)) == 3
    disk.power_cut()
    assert (await checkpoints.load()).account == Account(GENESIS)
    assert (await checkpoints.load(below=3)).account == ACCOUNT


async def test_failed_checkpoint_leaves_the_last_account_in_use(autojump_clock):
    def failing():
        raise OSError("no space")
        yield

    checkpoints = Checkpoints(SimDisk())
    await checkpoints.save(1, b"state", ACCOUNT)
    with pytest.raises(OSError, match="no space"):
        await checkpoints.save(2, failing(), Account(GENESIS))
    assert (await checkpoints.load()).account == ACCOUNT


@pytest.mark.parametrize(
    ("suffix", "expected"), [("", Account(BASE)), (".inputs", Account(BASE, None, [4, 6], (), tokens=10))]
)
async def test_damaged_account_does_not_cost_the_checkpoint(suffix, expected, autojump_clock):
    disk = SimDisk()
    await Checkpoints(disk).save(1, b"state", ACCOUNT)
    await disk.write_atomic(f"{FOLDER}/{1:012d}{suffix}", b"something else")
    checkpoint = await Checkpoints(disk).load()
    assert checkpoint.account_or_base(GENESIS) == expected
