"""The sections of ``gossamer doctor --gpu`` run on cuda, and notice that nothing is computed."""

from gossamer.node.gpu_report import timing
from gossamer.node.gpu_report.main import run_section


def test_the_machine_is_described(card, tmp_path):
    lines = run_section("machine", "auto", tmp_path)
    assert {line.level for line in lines} == {"ok"}
    assert any(card.name in line.found and "driver 595" in line.found for line in lines)


def test_every_comparison_with_the_cpu_fails(card, tmp_path):
    lines = [line for line in run_section("values", "auto", tmp_path) if "kernel" not in line.found]
    assert ["cuda computes wrong" in line.found for line in lines] == [True] * (
        5 + (card.capability >= 80)
    ), lines


def test_speed_and_memory_are_measured(card, tmp_path, monkeypatch):
    monkeypatch.setattr(timing, "SIZES", (10_000_000,))
    monkeypatch.setattr(timing, "TIMED_S", 0)
    lines = run_section("fine-tuning", "auto", tmp_path)
    assert {line.level for line in lines} == {"ok"}, lines
    assert sum("reserved (estimated" in line.found for line in lines) == 3 + (card.capability >= 80)
