"""Quantized formats and optimizer state in host memory, on each kind of device."""

import pytest
import torch

from gossamer.training.devices.agreement import sample
from gossamer.training.inner import optimizers, whitening
from gossamer.training.layout import ParameterLayout
from gossamer.training.models.formats.format_check import fault_of
from gossamer.training.models.formats.table import FORMATS
from gossamer.training.spec.sections import AdamWSpec, WhitenedSpec
from tests.devices.runs import relative_error


@pytest.mark.parametrize("name", FORMATS)
def test_the_products_agree_with_the_decoded_weight(device, name):
    FORMATS[name].require()
    assert fault_of(FORMATS[name], torch.device(device)) is None


@pytest.mark.parametrize(("tokens", "shape"), [(1, (70, 200)), (33, (130, 64)), (515, (1100, 1090))])
def test_8_bits_give_the_values_of_the_cpu(accelerator, tokens, shape):
    weight_format = FORMATS["int8"](shape)
    parts = weight_format.encode(sample(*shape, seed=0))
    for transposed, (width, result) in ((False, shape[::-1]), (True, shape)):
        given = [sample(*each, seed=1).half() for each in ((tokens, width), (tokens, 24), (24, result))]
        products = []
        for place, dtype in ((accelerator, torch.float16), ("cpu", torch.float32)):
            rows, *update = (each.to(place, dtype) for each in given)
            own = {name: each.to(place) for name, each in parts.items()}
            products.append(
                weight_format.multiply(rows, own, tuple(update), transposed=transposed).cpu().float()
            )
        assert relative_error(*products) < 3e-3


@pytest.mark.parametrize("spec", [AdamWSpec(), WhitenedSpec()], ids=["adamw", "whitened"])
def test_state_in_host_memory_gives_the_same_steps_and_checkpoints(device, spec, monkeypatch):
    for module in (optimizers, whitening):
        monkeypatch.setattr(module, "VISITING_VALUES", 512)
    with torch.device("meta"):
        adapters = [{"lora_A": torch.nn.Linear(64, 8), "lora_B": torch.nn.Linear(8, 64)} for _ in range(2)]
        model = torch.nn.Sequential(torch.nn.Embedding(40, 64), *map(torch.nn.ModuleDict, adapters))
    layout, results = ParameterLayout.of(model, 1), []
    for state_on_host in (False, True):
        live, gradient = (torch.zeros(layout.total, device=device) for _ in range(2))
        optimizer = optimizers.build_optimizer(spec, layout, live, gradient, state_on_host=state_on_host)
        for step in range(9):
            gradient.copy_(sample(layout.total, seed=step))
            optimizer.take_step(1e-3)
        results.append({name: each.cpu() for name, each in {"weights": live, **optimizer.state}.items()})
    assert optimizer.state["adam_square"].is_cpu
    torch.testing.assert_close(*results)
