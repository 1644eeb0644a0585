"""Contributions that are saved with checkpoints."""

import pytest

from gossamer.common.size_policy import UNSCALED, Scale
from gossamer.node.home.disk import LocalDisk
from gossamer.node.weights.merging.saved_contributions import SAVED_MAX, SavedContributions, SentContribution

LARGE = Scale(1 << 30, 1)


async def run_inline(work):
    return work()


def sent(tokens):
    return SentContribution([2, 3], tokens, tokens, [b"first", bytes([tokens])])


@pytest.mark.parametrize("scale", [UNSCALED, LARGE])
async def test_contributions_of_several_processes_are_kept_until_the_next_round(tmp_path, scale):
    disk = LocalDisk(tmp_path)
    for tokens in range(SAVED_MAX + 1):
        saved = SavedContributions(scale, run_inline)
        assert await saved.load(disk, b"parent", tokens) == list(map(sent, range(tokens)))
        await saved.save(disk, b"parent", sent(tokens))
    assert len(await saved.load(disk, b"parent", 100)) == SAVED_MAX
    assert await saved.load(disk, b"parent", 1) == [sent(0), sent(1)]
    await saved.save(disk, b"next", sent(20))
    assert await saved.load(disk, b"next", 20) == [sent(20)]
    assert len(await disk.list("merges")) == 1 + scale.enlarges


async def test_damaged_inputs_are_ignored(tmp_path):
    disk = LocalDisk(tmp_path)
    await SavedContributions(LARGE, run_inline).save(disk, b"parent", sent(1))
    await disk.write_atomic("merges/contribution.inputs", b"rotten")
    assert await SavedContributions(LARGE, run_inline).load(disk, b"parent", 1) == []
