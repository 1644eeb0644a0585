import torch

from gossamer.loop.logged import LoggedValues


def test_values_on_a_device_are_read_only_when_they_are_collected(accelerator, tmp_path, monkeypatch):
    monkeypatch.setattr("gossamer.loop.logged.COLLECT_S", float("inf"))
    logged = LoggedValues(tmp_path)
    for step, value in enumerate((1.0, 2.0)):
        logged.add("loss", step, torch.tensor(value).to(accelerator))
    logged.add("reward", 2, 0.5)
    assert (logged.take_latest(), logged.take_loss()) == ({"reward": 0.5}, None)
    logged.read_devices()
    assert (logged.take_loss(), logged.take_loss()) == (1.5, None)
