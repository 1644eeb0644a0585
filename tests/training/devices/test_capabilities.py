"""Free memory respects cgroup limits, and bf16 support is read from the CPU flags."""

from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from benchmarks.throughput.pretraining_estimate import SizedRun
from gossamer.common.system import memory
from gossamer.node.base.execution_plan import plan_within_settings
from gossamer.node.home.config import NodeConfig
from gossamer.training.devices import capabilities
from gossamer.training.devices.capabilities import detect_capabilities, free_in_cgroups
from gossamer.training.inner.memory.memory_plan import FitError

GIB = 1 << 30


def write(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def group(folder: Path, limit: str, used: int, cached: int) -> None:
    write(folder / "memory.max", f"{limit}\n")
    write(folder / "memory.current", f"{used}\n")
    write(folder / "memory.stat", f"anon 5\nactive_file {cached}\ninactive_file 1\n")


def test_every_cgroup_limit_counts_and_page_cache_is_free(tmp_path: Path) -> None:
    own = tmp_path / "own"
    own.write_text("0::/system.slice/node.service\n")
    group(tmp_path / "system.slice", str(8 * GIB), 3 * GIB, GIB)
    group(tmp_path / "system.slice" / "node.service", "max", 3 * GIB, GIB)
    group(tmp_path, str(4 * GIB), 5 * GIB, 0)
    assert list(free_in_cgroups(tmp_path, own)) == [6 * GIB + 1, 0]


def test_cgroup_v1_limits_count(tmp_path: Path) -> None:
    own = tmp_path / "own"
    own.write_text("5:cpu,cpuacct:/\n4:memory:/docker/abc\n0::/\n")
    # A container sees only its own group, mounted at the root.
    write(tmp_path / "memory" / "memory.limit_in_bytes", str(2 * GIB))
    write(tmp_path / "memory" / "memory.usage_in_bytes", str(GIB))
    write(tmp_path / "memory" / "memory.stat", f"active_file 7\ntotal_active_file {GIB // 2}\n")
    assert list(free_in_cgroups(tmp_path, own)) == [GIB + GIB // 2]


def test_no_cgroups_means_no_limit(tmp_path: Path) -> None:
    assert list(free_in_cgroups(tmp_path, tmp_path / "missing")) == []


def test_smallest_limit_applies(monkeypatch: pytest.MonkeyPatch) -> None:
    assert detect_capabilities(torch.device("cpu")).memory > GIB // 4
    monkeypatch.setattr(capabilities, "free_in_cgroups", lambda: iter([5000, 123, 1 << 62]))
    detected = detect_capabilities(torch.device("cpu"))
    assert (detected.device, detected.memory) == ("cpu", 123)


@pytest.mark.parametrize(
    ("text", "fast"),
    [
        ("processor : 0\nflags\t\t: fpu avx512f avx512_bf16 amx_tile\n", True),
        ("processor : 0\nflags\t\t: fpu avx512f avx2\nbugs : bf16\n", False),
        ("Features\t: fp asimd i8mm bf16\n", True),
        ("", False),
    ],
)
def test_cpu_bf16_support_comes_from_its_flags(tmp_path: Path, text: str, fast: bool) -> None:
    (tmp_path / "cpuinfo").write_text(text)
    assert capabilities._cpu_multiplies_bf16(tmp_path / "cpuinfo") is fast


@pytest.mark.parametrize("fast", [True, False])
def test_without_cpuinfo_torch_is_asked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fast: bool) -> None:
    monkeypatch.setattr(capabilities, "CPUINFO", tmp_path / "absent")
    monkeypatch.setattr(torch.cpu, "_is_avx512_bf16_supported", lambda: fast)
    assert detect_capabilities(torch.device("cpu")).fast_bf16 is fast


@pytest.fixture
def mac(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """A Mac with 24 GiB, of which psutil finds 39% available and the system 81%."""
    mac = SimpleNamespace(percent=81)

    def sysctlbyname(name, value, *_) -> int:
        value.contents.value = mac.percent or 0
        return -(name != b"kern.memorystatus_level" or mac.percent is None)

    monkeypatch.setattr(memory.ctypes, "CDLL", lambda _: SimpleNamespace(sysctlbyname=sysctlbyname))
    usage = SimpleNamespace(total=24 * GIB, available=int(0.39 * 24 * GIB))
    monkeypatch.setattr(memory.psutil, "virtual_memory", lambda: usage)
    monkeypatch.setattr(capabilities, "available_bytes", lambda: memory.available_bytes("darwin"))
    monkeypatch.setattr(capabilities, "free_in_cgroups", list)
    monkeypatch.setattr(capabilities, "configure_mps", lambda: None)
    monkeypatch.setattr(torch.mps, "recommended_max_memory", lambda: 16 * GIB)
    monkeypatch.setattr(torch.mps, "driver_allocated_memory", lambda: 0)
    return mac


@pytest.mark.parametrize(("percent", "free_gib"), [(81, 16), (50, 12), (None, 0.39 * 24)])
def test_a_mac_has_what_the_system_calls_free_up_to_the_limit_of_metal(mac, percent, free_gib) -> None:
    mac.percent = percent
    assert detect_capabilities(torch.device("mps")).memory == int(free_gib * GIB)


def test_a_setting_lets_a_busy_mac_plan_up_to_the_limit_of_metal(mac) -> None:
    mac.percent = 50
    machine = detect_capabilities(torch.device("mps"))
    run = SizedRun.of(360_000_000)
    spec, work = run.spec, run.work
    with pytest.raises(FitError) as refused:
        plan_within_settings(NodeConfig(), spec, work, machine)
    assert f"memory_bytes_max = {16 * GIB}" in refused.value.fix
    plan = plan_within_settings(NodeConfig(memory_bytes_max=99 * GIB), spec, work, machine)
    assert "of 16.0 GiB" in plan.summary
