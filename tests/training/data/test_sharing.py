"""Coverage and overlap of members that divide one data set, with reports that arrive late."""

import random
from collections import Counter
from dataclasses import dataclass

import msgspec
import numpy as np
import pytest

from gossamer.training.data.sharing import (
    POSITION_MAX,
    STRIPES_MAX,
    Holder,
    ReadingState,
    SharedReader,
    step_share_of,
)

BATCH = 4
REPORT_TICKS = 10


@dataclass
class Numbered:
    tokens: int
    content: bytes = b"data"

    def __len__(self):
        return self.tokens

    def digest(self):
        return self.content


def reader_of(count, peer="a", *, run=b"run", content=b"data"):
    return SharedReader(Numbered(count, content), run=run, peer=peer)


class Group:
    """At speed 1, a member takes a step per tick. Members first hear of each other after REPORT_TICKS."""

    def __init__(self, count, speeds, seed=0):
        self.count, self.seed, self.tick = count, seed, 0
        self.readers, self.speeds, self.known = {}, {}, {}
        self.seen = []
        for speed in speeds:
            self.join(speed)

    def join(self, speed):
        peer = f"{self.seed}/{len(self.readers)}"
        self.readers[peer], self.speeds[peer] = reader_of(self.count, peer), speed
        return peer

    def read(self, epochs):
        while len(self.seen) < epochs * self.count:
            self.tick += 1
            for peer, speed in self.speeds.items():
                self._step(peer, speed)
            if self.tick % REPORT_TICKS == 0:
                self.report()
        return Counter(self.seen[: round(epochs * self.count)])

    def _step(self, peer, speed):
        known = self.known.get(peer, {})
        age = self.tick % REPORT_TICKS or REPORT_TICKS
        others = [Holder(other, rate * BATCH, age) for other, rate in known.items() if other != peer]
        self.readers[peer].divide(speed * BATCH, others)
        if int(self.tick * speed) > int((self.tick - 1) * speed):
            self.seen += (self.readers[peer].take(BATCH) % self.count).tolist()

    def report(self):
        reports = [reader.state().positions for reader in self.readers.values()]
        for peer in self.speeds:
            self.known[peer] = dict(self.speeds)
            for positions in reports:
                self.readers[peer].observe(positions)


@pytest.mark.parametrize("count", [1, 3, 127, 128, 129, 1000])
def test_a_member_alone_reads_everything_once_per_epoch(count):
    reader = reader_of(count)
    numbers = np.concatenate([reader.take(7) for _ in range(3 * count // 7 + 1)])
    epochs = numbers[: 3 * count].reshape(3, count)
    assert (np.sort(epochs).ravel() == np.arange(3 * count)).all()
    assert count < 100 or (epochs[0] != epochs[1] - count).any()


@pytest.mark.sweep(every=3)
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("speeds", [(1, 1), (1, 1, 1, 1), (1, 1, 0.5, 0.1), (1,) * 8])
def test_one_epoch_of_reads_covers_nearly_everything(speeds, seed):
    """Members that shuffle independently cover 68% to 75%."""
    group = Group(round(200 * BATCH * sum(speeds)), speeds, seed)
    assert len(group.read(0.5)) >= 0.97 * group.count / 2
    assert len(group.read(1)) >= 0.96 * group.count
    seen = group.read(3)
    assert len(seen) == group.count
    assert sum(times == 3 for times in seen.values()) >= 0.9 * group.count


def test_members_that_have_not_met_start_on_different_data():
    overlaps = [1 - len(Group(3200, (1,) * 4, seed).read(0.05)) / 160 for seed in range(20)]
    assert np.mean(overlaps) < 0.05


@pytest.mark.parametrize("seed", range(3))
def test_joining_and_leaving_do_not_start_over(seed):
    group = Group(4000, (1, 1), seed)
    group.read(0.3)
    group.join(1)
    group.report()
    group.read(0.6)
    del group.speeds[f"{seed}/0"]
    assert len(group.read(1)) >= 0.97 * group.count


def test_the_part_of_a_member_that_reads_nothing_is_taken_over():
    reader = reader_of(1000)
    reader.divide(1.0, [Holder("b", 1.0, silent_s=0.4)])
    assert len(set(reader.take(1000).tolist())) == 1000


def test_members_beyond_the_number_of_stripes_read_different_batches():
    peers = [f"{number:03}" for number in range(3 * STRIPES_MAX)]
    seen = set()
    for peer in peers:
        reader = reader_of(1_000_000, peer)
        reader.divide(1.0, [Holder(other, 1.0) for other in peers if other != peer])
        seen.update(reader.take(BATCH).tolist())
    assert len(seen) >= 0.99 * BATCH * len(peers)


def test_a_restored_reader_continues_unless_its_data_has_changed():
    reader, same, changed = reader_of(500), reader_of(500), reader_of(500, content=b"other")
    reader.take(123)
    for restarted in (same, changed):
        restarted.restore(reader.state())
    assert (same.take(500) == reader.take(500)).all()
    assert (changed.read, changed.positions.sum()) == (0, 0)


def test_the_digest_differs_between_runs():
    assert reader_of(5, "a").digest == reader_of(5, "b").digest != reader_of(5, run=b"other").digest


def test_no_report_stops_a_reader_or_makes_its_own_report_invalid():
    rng, reader = random.Random(0), reader_of(300)
    for _ in range(200):
        values = rng.choice([(0, 1, 50), (0, POSITION_MAX), (POSITION_MAX,)])
        reader.observe(rng.choices(values, k=rng.choice([0, 5, STRIPES_MAX])))
        speeds = rng.choices([0.0, 5e-324, 1.0, 1e15], k=3)
        reader.divide(speeds[0], [Holder("0", speeds[1], 100.0), Holder("z", speeds[2])])
        numbers = reader.take(BATCH)
        assert len(numbers) == BATCH
        assert numbers.min() >= 0
        msgspec.json.decode(msgspec.json.encode(reader.state()), type=ReadingState)


def test_a_false_report_confines_a_reader_only_briefly():
    reader = reader_of(1280)
    reader.observe([0] + [POSITION_MAX] * (STRIPES_MAX - 1))
    assert len(set((reader.take(1280) % 1280).tolist())) >= 0.95 * 1280


@pytest.mark.parametrize(
    ("own", "others", "epochs"),
    [
        (20, [], 400),
        (20, [(b"own", 20)] * 3, 1600),
        (20, [(b"b", 25), (b"c", 30)], 400),
        (20_000, [(b"b", 20)], 0.4),
        (20, [(b"b", 20_000)], 4),
        (20, [(b"own", 20), (b"b", 20_000)], 4),
        (20, [(b"b", 20), (b"c", 20), (b"d", 20_000)], 4),
        (20, [(b"b", 780)], 40),  # The swarm reads 20 epochs.
        (20, [(b"b", 2**40)] * 9, 4),
    ],
)
def test_epochs_are_limited_only_for_far_less_data_than_the_others_have(own, others, epochs):
    step_share = step_share_of((b"own", own), others, steps=1000, batch=8, epochs_allowed=4)
    holders = 1 + sum(digest == b"own" for digest, _ in others)
    if 8 * holders <= own:
        assert step_share * 1000 * 8 * holders / own == pytest.approx(epochs)
    else:
        assert step_share == 1


@pytest.mark.parametrize("epochs", [4, 250, 1000])
def test_data_smaller_than_a_batch_is_trained_on_as_often_as_allowed(epochs):
    assert (
        1000 * step_share_of((b"own", 1), [(b"b", 10**6)], steps=1000, batch=64, epochs_allowed=epochs)
        == epochs
    )
