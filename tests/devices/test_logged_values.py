import torch

from gossamer.loop.logged import LoggedValues


def test_values_on_a_device_are_read_only_when_they_are_collected(accelerator):
    logged = LoggedValues()
    for value in (1.0, 2.0):
        logged.add("loss", torch.tensor(value).to(accelerator))
    logged.add("reward", 0.5)
    assert logged.take() == {"reward": 0.5}
    logged.collect()
    assert (logged.take(), logged.take()) == ({"loss": 1.5}, {})
