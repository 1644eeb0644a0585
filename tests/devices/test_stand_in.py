"""The stand-in device computes like the CPU, and refuses what an Apple GPU refuses."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from gossamer.common.out_of_memory import is_out_of_memory
from tests.devices.stand_in import NAME, TRAINING_THREAD


def test_values_and_gradients_are_the_cpus(stand_in):
    gradients = []
    for device in ("cpu", NAME):
        values = torch.linspace(-1, 1, 12).to(device).requires_grad_()
        (values.view(3, 4) @ values.view(4, 3)).tanh()[1:].sum().backward()
        assert values.grad.device.type == device
        gradients.append(values.grad.cpu())
    assert torch.equal(*gradients)


@pytest.mark.parametrize(
    ("misuse", "message"),
    [
        (lambda tensor: tensor + torch.ones(2), "same device"),
        (lambda tensor: torch.cat([torch.ones(2), tensor]), "same device"),
        (lambda tensor: torch.ones(2)[tensor.long()], "same device"),
        (lambda tensor: tensor.numpy(), "numpy"),
        (lambda tensor: tensor.double(), "float64"),
        (lambda tensor: torch.ones(2).double().to(tensor.device), "float64"),
    ],
)
def test_misuse_is_refused(stand_in, misuse, message):
    with pytest.raises((RuntimeError, TypeError), match=message):
        misuse(torch.ones(2, device=NAME))


def test_a_tensor_of_the_training_thread_is_refused_to_other_threads(stand_in):
    tensor = torch.ones(2, device=NAME)
    with ThreadPoolExecutor() as pool:
        assert pool.submit(tensor.cpu).result().tolist() == [1, 1]
    training = threading.Thread(target=tensor.zero_, name=TRAINING_THREAD)
    training.start()
    training.join()
    with pytest.raises(RuntimeError, match="training thread"):
        tensor[:1].cpu()


def test_memory_is_limited_and_released(stand_in):
    with stand_in.with_free_memory(4000):
        held = torch.ones(600, device=NAME)
        with pytest.raises(RuntimeError) as caught:
            held.clone()
        assert is_out_of_memory(caught.value)
        del held, caught
        assert torch.ones(1000, device=NAME).cpu().sum() == 1000
