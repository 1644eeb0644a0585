"""What limits the memory of a process counts: its control groups as well as the machine."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from gossamer.training.devices import capabilities
from gossamer.training.devices.capabilities import free_in_groups, look_at_machine

GIB = 1 << 30


def write(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def group(folder: Path, limit: str, used: int, cached: int) -> None:
    write(folder / "memory.max", f"{limit}\n")
    write(folder / "memory.current", f"{used}\n")
    write(folder / "memory.stat", f"anon 5\nactive_file {cached}\ninactive_file 1\n")


def test_every_group_of_the_process_counts_and_files_in_memory_do_not(tmp_path: Path) -> None:
    own = tmp_path / "own"
    own.write_text("0::/system.slice/node.service\n")
    group(tmp_path / "system.slice", str(8 * GIB), 3 * GIB, GIB)
    group(tmp_path / "system.slice" / "node.service", "max", 3 * GIB, GIB)
    group(tmp_path, str(4 * GIB), 5 * GIB, 0)
    assert list(free_in_groups(tmp_path, own)) == [6 * GIB + 1, 0]


def test_groups_of_version_1_count(tmp_path: Path) -> None:
    own = tmp_path / "own"
    own.write_text("5:cpu,cpuacct:/\n4:memory:/docker/abc\n0::/\n")
    # In a container only the group's own folder is there, at the top.
    write(tmp_path / "memory" / "memory.limit_in_bytes", str(2 * GIB))
    write(tmp_path / "memory" / "memory.usage_in_bytes", str(GIB))
    write(tmp_path / "memory" / "memory.stat", f"active_file 7\ntotal_active_file {GIB // 2}\n")
    assert list(free_in_groups(tmp_path, own)) == [GIB + GIB // 2]


def test_nothing_limits_where_there_are_no_groups(tmp_path: Path) -> None:
    assert list(free_in_groups(tmp_path, tmp_path / "missing")) == []


def test_the_smallest_limit_holds(monkeypatch: pytest.MonkeyPatch) -> None:
    assert look_at_machine(torch.device("cpu")).memory > GIB // 4
    monkeypatch.setattr(capabilities, "free_in_groups", lambda: iter([5000, 123, 1 << 62]))
    found = look_at_machine(torch.device("cpu"))
    assert (found.device, found.memory) == ("cpu", 123)


@pytest.mark.parametrize(
    ("text", "fast"),
    [
        ("processor : 0\nflags\t\t: fpu avx512f avx512_bf16 amx_tile\n", True),
        ("processor : 0\nflags\t\t: fpu avx512f avx2\nbugs : bf16\n", False),
        ("Features\t: fp asimd i8mm bf16\n", True),
        ("", False),
    ],
)
def test_a_processor_says_whether_it_multiplies_in_bf16(tmp_path: Path, text: str, fast: bool) -> None:
    (tmp_path / "cpuinfo").write_text(text)
    assert capabilities._multiplies_bf16(tmp_path / "cpuinfo") is fast
