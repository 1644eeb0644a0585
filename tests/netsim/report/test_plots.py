"""Plots of one seed, many seeds and variants, and the errors for results that cannot be plotted."""

import struct
from pathlib import Path

import msgspec
import pytest

from gossamer.common.errors import GossamerError
from gossamer.netsim.plan.registry import load_scenario, scenario_as_toml
from gossamer.netsim.report.plots import plot_results
from gossamer.netsim.results import (
    Event,
    Sample,
    SeedResult,
    encode_line,
    header_for,
    read_header,
    read_lines,
)
from gossamer.netsim.scenario import Scenario
from tests.netsim.run.fake_runner import run_seed

pytestmark = pytest.mark.system

HEAL = msgspec.structs.replace(load_scenario("partition-heal"), sample_every_s=60.0)
CHURN = msgspec.structs.replace(load_scenario("churn"), sample_every_s=60.0)


def results(
    folder: Path,
    scenario: Scenario,
    *,
    seeds: int = 1,
    variants: tuple[str, ...] = ("",),
    only: tuple[type, ...] = (),
) -> Path:
    """Write a file of fake results, restricted to the line types in ``only`` if given."""
    file = folder / "r.jsonl"
    lines: list[Sample | Event | SeedResult] = []
    for variant in variants:
        for seed in range(seeds):
            run_seed(scenario, seed, variant=variant, emit=lines.append)
    selected = [line for line in lines if isinstance(line, only or object)]
    file.write_bytes(b"".join(map(encode_line, [header_for(scenario_as_toml(scenario)), *selected])))
    return file


def drawn(folder: Path, file: Path) -> str:
    plot_results(file, folder / "r.svg")
    return (folder / "r.svg").read_text()


def test_png_has_the_expected_size(tmp_path: Path) -> None:
    plot_results(results(tmp_path, HEAL, seeds=2), tmp_path / "r.png")
    data = (tmp_path / "r.png").read_bytes()
    assert data.startswith(b"\x89PNG")
    assert struct.unpack(">II", data[16:24]) == (1600, 1200)


def test_one_seed_shows_faults_and_the_liveness_phase(tmp_path: Path) -> None:
    svg = drawn(tmp_path, results(tmp_path, HEAL))
    for text in (
        "partition-heal",
        "1 seed passed",
        "partition",
        "commit",
        "no more faults",
        "virtual time, minutes",
    ):
        assert text in svg
    assert "what happened in seed 0" in svg
    assert ">seed 0<" not in svg


def test_few_seeds_are_drawn_separately_and_many_together(tmp_path: Path) -> None:
    few = drawn(tmp_path, results(tmp_path, msgspec.structs.replace(CHURN, duration_s=300), seeds=3))
    assert all(f">seed {seed}<" in few for seed in range(3))
    many = drawn(tmp_path, results(tmp_path, msgspec.structs.replace(CHURN, duration_s=300), seeds=6))
    assert ">seed 1<" not in many
    assert "6 seeds: 6 passed" in many
    assert "virtual time, seconds" in many


def test_variants_are_in_the_legend(tmp_path: Path) -> None:
    svg = drawn(tmp_path, results(tmp_path, HEAL, seeds=2, variants=("ring", "full")))
    assert ">ring<" in svg
    assert ">full<" in svg
    assert "what happened in seed 0 of ring" in svg


def test_departures_are_drawn_and_restarts_are_not(tmp_path: Path) -> None:
    svg = drawn(tmp_path, results(tmp_path, CHURN))
    assert ">kill<" in svg
    assert ">leave<" in svg
    assert ">start<" not in svg


def test_accuracy_panel_appears_only_with_labelled_data(tmp_path: Path) -> None:
    file = results(tmp_path, HEAL)
    assert ">accuracy<" not in drawn(tmp_path, file)
    lines = [
        msgspec.structs.replace(line, accuracy=[0.5, None], merged_accuracy=0.75)
        if isinstance(line, Sample)
        else line
        for line in read_lines(file)
    ]
    file.write_bytes(b"".join(map(encode_line, [read_header(file), *lines])))
    assert ">accuracy<" in drawn(tmp_path, file)


def test_plots_are_reproducible(tmp_path: Path) -> None:
    file = results(tmp_path, HEAL)
    assert drawn(tmp_path, file) == drawn(tmp_path, file)


def test_stopped_swarm_and_unfinished_seeds_can_be_plotted(tmp_path: Path) -> None:
    sample = Sample(
        seed=0,
        at_s=0.0,
        up=0,
        seen=[None],
        step=[None],
        loss=[None],
        dispersion=None,
        height=[None],
        bytes_sent=[0],
    )
    file = tmp_path / "r.jsonl"
    later = msgspec.structs.replace(sample, at_s=5.0)
    file.write_bytes(b"".join(map(encode_line, [header_for(scenario_as_toml(HEAL)), sample, later])))
    assert "no seed has ended" in drawn(tmp_path, file)


def test_plot_errors(tmp_path: Path) -> None:
    file = results(tmp_path, HEAL, only=(SeedResult, Event))
    with pytest.raises(GossamerError, match="there is nothing to draw"):
        plot_results(file, tmp_path / "r.png")
    with pytest.raises(GossamerError, match="cannot draw into") as caught:
        plot_results(file, tmp_path / "r.jpeg")
    assert str(tmp_path / "r.png") in caught.value.fix
    file = results(tmp_path, HEAL)
    with pytest.raises(GossamerError, match="cannot write"):
        plot_results(file, tmp_path / "nowhere" / "r.png")
    assert not (tmp_path / "r.png").exists()
