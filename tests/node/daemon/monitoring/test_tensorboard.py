"""The TensorBoard event file: its format, and damage."""

import random

from gossamer.node.daemon.monitoring.tensorboard import FILE_NAME, EventFile, Scalar
from tests.node.daemon.monitoring.event_files import scalars_in

WRITTEN_BY_TENSORBOARD = bytes.fromhex(
    "1800000000000000a37f4b22090000000000408f401a0d627261696e2e4576656e743a3273ae6b56"
    "2400000000000000422b804d090000000000408f4010ac022a160a140a0d6c6f73732f747261696e696e671500002040b6e20af7"
)
"""TensorBoard's own record writer and Event class produce these bytes for the first test's events."""


def test_bytes_match_those_of_tensorboard(tmp_path):
    EventFile(tmp_path).append([Scalar("loss/training", 300, 2.5)], 1000.0)
    assert (tmp_path / FILE_NAME).read_bytes() == WRITTEN_BY_TENSORBOARD


def test_two_writers_share_the_file(tmp_path):
    scalars, writers = (
        [Scalar("a", 5, float(value)) for value in range(4)],
        [EventFile(tmp_path) for _ in "ab"],
    )
    for index, scalar in enumerate(scalars):
        writers[index % 2].append([scalar], 0.0)
    assert scalars_in(tmp_path) == scalars
    assert writers[0].repair() == {"a": scalars[-1]}


def test_damaged_tail_is_dropped(tmp_path):
    scalars, events = [Scalar("a", step, float(step)) for step in range(6)], EventFile(tmp_path)
    events.append(scalars[:5], 0.0)
    intact, rng = (tmp_path / FILE_NAME).read_bytes(), random.Random(0)
    for size in range(0, len(intact), 3):
        (tmp_path / FILE_NAME).write_bytes(intact[:size] + rng.randbytes(rng.choice([0, 1, 40])))
        last = events.repair()
        events.append(scalars[last["a"].step + 1 if last else 0 :], 0.0)
        assert scalars_in(tmp_path) == scalars


def test_deleted_file_is_started_again(tmp_path):
    events = EventFile(tmp_path)
    events.append([Scalar("a", 300, 1.0)], 0.0)
    (tmp_path / FILE_NAME).unlink()
    events.append([Scalar("loss/training", 300, 2.5)], 1000.0)
    assert (tmp_path / FILE_NAME).read_bytes() == WRITTEN_BY_TENSORBOARD
