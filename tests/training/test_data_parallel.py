"""Choosing devices, and dividing a step among them. tests/process/trainer/test_several_devices.py runs the ranks."""

from itertools import product

import pytest
import torch

from gossamer.training.devices import several
from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.devices.selection import DeviceError, resolve_device
from gossamer.training.inner.data_parallel import share_of, useful_ranks


def test_every_sequence_goes_to_one_rank_and_every_rank_gets_some():
    for batch, accumulate, devices in product(range(1, 10), range(1, 5), range(1, 9)):
        rows = torch.arange(batch * accumulate)
        batches = [(part, part) for part in rows.split(batch)]
        ranks = useful_ranks(batch, accumulate, devices)
        shares = [
            torch.cat([inputs for inputs, _ in share_of(batches, batch, rank, ranks)])
            for rank in range(ranks)
        ]
        assert torch.equal(torch.cat(shares), rows)
        if len(rows) % devices == 0:
            assert list(map(len, shares)) == [len(rows) // devices] * devices


@pytest.mark.parametrize(
    ("batch", "accumulate", "devices", "ranks"), [(1, 1, 4, 1), (2, 1, 4, 2), (1, 8, 4, 4), (4, 1, 3, 2)]
)
def test_a_device_that_would_not_shorten_a_step_is_left_out(batch, accumulate, devices, ranks):
    assert useful_ranks(batch, accumulate, devices) == ranks


def test_auto_takes_the_gpus_of_the_first_ones_model(monkeypatch):
    models = {"cuda:0": "A100", "cuda:1": "T4", "cuda:2": "A100"}
    monkeypatch.setattr(several, "usable_gpus", lambda: list(models))
    monkeypatch.setattr(torch.cuda, "get_device_name", models.get)
    assert several.candidate_devices("auto") == (["cuda:0", "cuda:2"], {"cuda:1": "it is another model"})
    assert several.candidate_devices("cuda") == (["cuda"], {})
    assert several.candidate_devices("cuda:1, cuda:0") == (["cuda:1", "cuda:0"], {})
    del models["cuda:1"], models["cuda:2"]
    assert several.candidate_devices("auto") == (["auto"], {})


def test_a_plan_fits_the_weakest_device_and_a_share_of_the_ram():
    new = DeviceCapabilities("cuda", 24, fast_bf16=True, fast_fp16=True, host_memory=64)
    old = DeviceCapabilities("cuda", 16, fast_bf16=False, fast_fp16=True, host_memory=64)
    assert several.common_capabilities([new, old]) == DeviceCapabilities(
        "cuda", 16, False, True, host_memory=32
    )
    assert several.is_busy(old, new)
    assert not several.is_busy(new, old)
    cpu = DeviceCapabilities("cpu", 64, fast_bf16=False, host_memory=64)
    assert several.common_capabilities([cpu, cpu]).memory == 32


@pytest.mark.parametrize(
    "setting",
    ["cpu,", ",", "cpu,cuda:0", "cuda:0,cuda:0", "cuda,cuda:1", "auto,auto", "mps,mps", "cpu," * 64 + "cpu"],
)
def test_a_bad_list_of_devices_is_refused(setting):
    with pytest.raises(DeviceError, match="cannot train on the devices"):
        resolve_device(setting)


def test_a_list_resolves_to_its_first_device_if_all_exist():
    assert resolve_device("cpu, cpu") == torch.device("cpu")
    with pytest.raises(DeviceError):
        resolve_device("cuda:0,cuda:999")
