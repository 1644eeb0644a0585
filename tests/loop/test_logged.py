"""Every value that a program logs reaches TensorBoard's file once."""

import torch

from gossamer.loop.logged import LoggedValues
from tests.node.daemon.monitoring.event_files import scalars_in


def test_every_value_is_written_once_at_its_step_even_after_the_end(tmp_path):
    logged = LoggedValues(tmp_path)
    values = [("loss", 1, 3.0), ("score", 1, 0.5), ("loss", 2, 1.0), ("score", 2, 0.5), ("score", 2, 0.75)]
    for name, step, value in values:
        logged.add(name, step, torch.tensor(value, requires_grad=True))
    assert (logged.take_loss(), logged.take_latest()) == (2.0, {"score": 0.75})
    assert (logged.take_loss(), logged.take_latest()) == (None, {})
    logged.close()
    logged.add("score", 2, 1)
    expected = [(f"logged/{name}", *rest) for name, *rest in [*values, ("score", 2, 1.0)]]
    assert scalars_in(tmp_path / "tensorboard") == expected


def test_file_that_cannot_be_written_gets_one_warning(tmp_path, warnings):
    (tmp_path / "tensorboard").touch()
    logged = LoggedValues(tmp_path)
    logged.close()
    for step in (1, 2):
        logged.add("loss", step, 1.0)
    assert ["TensorBoard" in text for text in warnings] == [True]
