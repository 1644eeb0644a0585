"""Limits on the memory of GPUs, and pinned host memory. The driver is a fake."""

import contextlib
import gc
import mmap
import weakref
from types import SimpleNamespace

import pytest
import torch

from gossamer.node.trainer.device_team import DeviceTeam
from gossamer.training.devices import allocator, pinning
from gossamer.training.devices.pinning import HostMemory
from gossamer.training.inner import execution
from gossamer.training.inner.planner import MEMORY_SHARE
from gossamer.training.models.forward import separate_documents
from gossamer.training.spec.sections import TrainSpec
from tests.devices.runs import relative_error
from tests.training.families import FAMILIES
from tests.training.streamed_runs import gradient_of, make_run

GIB = 1 << 30
CUDA, MPS = torch.device("cuda:1"), torch.device("mps")
LINUX, WSL = ("linux", "6.8.0-45-generic"), ("linux", "5.15.153.1-microsoft-standard-WSL2")


def pretend(monkeypatch, system):
    monkeypatch.setattr(allocator, "sys", SimpleNamespace(platform=system[0]))
    monkeypatch.setattr(allocator, "platform", SimpleNamespace(release=lambda: system[1]))


@pytest.mark.parametrize("free", [GIB, 10 * GIB])
@pytest.mark.parametrize(("system", "is_limited"), [(LINUX, False), (WSL, True), (("win32", "11"), True)])
def test_the_trainers_gpu_is_selected_and_limited_to_its_free_memory(monkeypatch, system, is_limited, free):
    pretend(monkeypatch, system)
    limits, selected = {}, []
    monkeypatch.setattr("gossamer.node.trainer.device_team.resolve_device", torch.device)
    monkeypatch.setattr(torch.cuda, "set_device", selected.append)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (11 * GIB, 12 * GIB))
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(uuid="ab-12"))
    monkeypatch.setattr(allocator, "query_nvidia_smi", lambda _: f"GPU-ab-12, {free >> 20} MiB\r\n")
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda _: 0)
    monkeypatch.setattr(
        torch.cuda, "set_per_process_memory_fraction", lambda share, at: limits.update({at: share})
    )
    DeviceTeam("cuda:1", TrainSpec()).assemble(lambda _: None, None)
    assert selected == [1]
    assert list(limits) == [1] * is_limited
    assert all(MEMORY_SHARE * free < share * 12 * GIB < free for share in limits.values())


def test_an_apple_gpu_is_limited_unless_the_user_has_set_a_limit(monkeypatch):
    limits = []
    monkeypatch.setattr(torch.mps, "set_per_process_memory_fraction", limits.append)
    monkeypatch.setattr(allocator, "os", SimpleNamespace(environ=(environ := {})))
    allocator.limit_allocator(MPS)
    assert float(environ.pop(allocator.MPS_COLLECTION_VARIABLE)) < 1.0
    environ[allocator.MPS_LIMIT_VARIABLE] = "0.0"
    allocator.limit_allocator(MPS)
    assert limits == [1.0]
    assert allocator.MPS_COLLECTION_VARIABLE not in environ


def test_only_an_apple_gpus_cache_is_emptied(monkeypatch):
    calls = []
    monkeypatch.setattr(torch.mps, "empty_cache", lambda: calls.append(1))
    for step in range(1, 2 * allocator.MPS_CACHE_STEPS + 1):
        allocator.trim_cache(MPS, step)
        allocator.trim_cache(CUDA, step)
    assert len(calls) == 2
    allocator.release_unused_models(MPS)
    allocator.release_unused_models(torch.device("cpu"))
    assert len(calls) == 3


@pytest.mark.parametrize("name", ["Llama 3", "Granite 4 (Mamba)"])
def test_rounded_shapes_do_not_change_the_results(tmp_path, monkeypatch, name):
    run, results = make_run(tmp_path, FAMILIES[name]), []
    monkeypatch.setattr(execution, "SPARSE_LOGITS_BELOW", 1.1)
    for multiple in (1, 4):
        for module in (execution, separate_documents):
            monkeypatch.setattr(module, "shape_multiple", lambda _, multiple=multiple: multiple)
        trainer = run.trainer("cpu")
        batches = (
            execution.completed(trainer.task.batch(n), trainer.task.model, trainer.device) for n in range(5)
        )
        assert all(len(targets) % multiple == 0 for _, targets in batches)
        results.append((trainer.evaluate(), trainer.held_out_sample().digest, *gradient_of(trainer)))
    (held_out, digest, loss, gradient), rounded = results
    assert rounded[:3] == (pytest.approx(held_out, rel=1e-4), digest, pytest.approx(loss, rel=1e-4))
    assert relative_error(rounded[3], gradient) < 1e-4


@pytest.fixture
def driver(monkeypatch):
    """It pins two buffers at most."""
    pinned = {}

    def register(address, size, _flags):
        return 2 if len(pinned) == 2 else pinned.update({address: size}) or 0

    runtime = SimpleNamespace(cudaHostRegister=register, cudaHostUnregister=pinned.pop)
    monkeypatch.setattr(torch.cuda, "cudart", lambda: runtime)
    monkeypatch.setattr(torch.cuda, "device", contextlib.nullcontext)
    monkeypatch.setattr(torch, "ones", lambda *_, **__: None)
    pretend(monkeypatch, LINUX)
    return pinned


def test_whole_pages_are_pinned_while_any_view_of_them_exists(driver):
    buffer = HostMemory(CUDA).allocate(mmap.PAGESIZE + 1)
    assert len(buffer) == mmap.PAGESIZE + 1
    assert driver == {buffer.data_ptr(): 2 * mmap.PAGESIZE}
    assert buffer.data_ptr() % mmap.PAGESIZE == 0
    view = buffer[8:16].view(torch.float32)
    del buffer
    assert driver
    del view
    assert not driver


@pytest.mark.parametrize(("system", "gpus", "count"), [(LINUX, 2, 2), (WSL, 1, 1), (WSL, 2, 0)])
def test_memory_that_cannot_be_pinned_is_pageable_with_one_warning(
    driver, monkeypatch, log_entries, system, gpus, count
):
    pretend(monkeypatch, system)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)
    monkeypatch.setattr(pinning.psutil, "virtual_memory", lambda: SimpleNamespace(total=4 * mmap.PAGESIZE))
    memory = HostMemory(CUDA)
    buffers = [memory.allocate(100) for _ in range(4)]
    assert list(driver) == [each.data_ptr() for each in buffers[:count]]
    assert [len(each) for each in buffers] == [100] * 4
    assert ["cannot pin" in entry["event"] for entry in log_entries] == [True]


def test_a_model_is_released_even_if_a_large_import_has_frozen_it():
    model = torch.nn.Linear(1, 1)
    model.forward = model.forward  # A reference cycle, as in a model that takes packed inputs.
    reference = weakref.ref(model)
    gc.freeze()
    del model
    allocator.release_unused_models(torch.device("cpu"))
    gc.freeze()
    assert reference() is None
