"""The formats of ``gossamer export``. test_results.py and test_best_merge.py cover the choice of weights."""

import errno
import os
import shutil
import sys

import pytest
import trio

from gossamer.cli.commands.export import written_so_far
from gossamer.cli.exit_codes import ExitCode
from gossamer.node.base.base_location import base_files, remember_base
from gossamer.node.home.disk import LocalDisk
from gossamer.training.publish.unfinished import STAGING, partial_path
from gossamer.training.spec.run_spec import parse_run_spec
from tests.cli.commands.stored_runs import store_text_run
from tests.cli.commands.stored_runs import stored_weights as stored_weights
from tests.cli.commands.stored_runs import trainer as trainer
from tests.training.tiny_models import CHATML, save_model


@pytest.fixture
def tuned_home(home, tmp_path):
    """The home of a stopped node that has taken one step of a LoRA run."""
    save_model(tmp_path / "base", "llama", chat=CHATML)
    store_text_run(home, tmp_path / "base")


def test_stopped_node_exports_each_format(gossamer, tuned_home, tmp_path, monkeypatch):
    done = gossamer("export", "--which", "live", "--out", "My Parrot.GGUF")
    assert done.code == ExitCode.OK, done.err
    assert (tmp_path / "My Parrot.GGUF").read_bytes().startswith(b"GGUF")
    assert "llama-cli -m 'My Parrot.GGUF'" in done.out
    assert "ollama create my-parrot -f 'My Parrot.Modelfile' && ollama run my-parrot" in done.out
    gossamer("export", "--which", "live", "--out", "small.gguf", "--quantize", "Q8_0")
    assert (tmp_path / "small.gguf").stat().st_size < (tmp_path / "My Parrot.GGUF").stat().st_size

    done = gossamer("export", "--which", "live", "--out", "model.onnx")
    assert "model.onnx is a folder in the Hugging Face format, despite its name" in done.err

    monkeypatch.setitem(sys.modules, "gossamer.training.publish.gguf.export", None)
    assert "'gguf>=" in gossamer("export", "--which", "live", "--out", "other.gguf").err


@pytest.fixture
def tuned_export(gossamer, home, tuned_home, tmp_path):
    """A second run that starts from the first one's export in ``whole``. Returns the options that export the first."""
    first = ("export", "--run", home.last_run().hex(), "--which", "live", "--merged", "--out", "models/whole")
    gossamer(*first)
    store_text_run(home, tmp_path / "models/whole")
    return first


def as_symbolic_link(home, original):
    """Link the last run's base model as earlier releases did."""
    link = home.run_folder(home.last_run()) / "base" / original.name
    link.unlink()
    link.symlink_to(original)


@pytest.mark.parametrize("is_symbolic", [False, True])
def test_a_run_keeps_its_base_when_an_export_replaces_it(gossamer, home, tuned_export, tmp_path, is_symbolic):
    if is_symbolic:
        as_symbolic_link(home, tmp_path / "models/whole/model.safetensors")
    original = (tmp_path / "models/whole/model.safetensors").read_bytes()
    assert "this replaced the base model of the run" in gossamer(*tuned_export, "--dtype", "bf16").err
    assert gossamer("export", "--which", "live", "--merged", "--out", "tuned").code == ExitCode.OK
    gossamer("export", "--which", "live", "--out", "adapter")
    assert (tmp_path / "adapter/model.safetensors").read_bytes() == original


def test_an_export_spares_a_base_that_cannot_be_kept(gossamer, home, tuned_export, tmp_path, monkeypatch):
    def on_another_disk(*_):
        raise OSError(errno.EXDEV, "Invalid cross-device link")

    as_symbolic_link(home, tmp_path / "models/whole/model.safetensors")
    monkeypatch.setattr(os, "link", on_another_disk)
    refused = gossamer(*tuned_export)
    assert (refused.code, "holds the model that the run" in refused.err) == (ExitCode.FAILED, True)


def test_a_merged_export_needs_neither_the_original_base_nor_the_old_place_of_the_home(
    gossamer, home, tuned_home, tmp_path
):
    shutil.rmtree(tmp_path / "base")
    home.data_folder.rename(tmp_path / "moved")
    done = gossamer("export", "--home", "moved", "--which", "live", "--merged", "--out", "tuned")
    assert done.code == ExitCode.OK, done.err


def test_built_in_model_is_not_passed_off_as_another_format(gossamer, stored_weights, tmp_path):
    refused = gossamer("export", "--out", "model.gguf")
    assert (refused.code, "cannot be written as GGUF" in refused.err) == (ExitCode.FAILED, True)
    assert not (tmp_path / "model.gguf").exists()
    assert "model.pt is a safetensors file, despite its name" in gossamer("export", "--out", "model.pt").err


def test_progress_is_read_from_the_unfinished_export(tmp_path):
    assert written_so_far(tmp_path / "model.gguf") == written_so_far(tmp_path) == ""
    with partial_path(tmp_path / "model.gguf").open("wb") as file:
        file.truncate(3 << 20)
    assert written_so_far(tmp_path / "model.gguf").endswith(" of 3.0 MiB")
    (tmp_path / STAGING).mkdir()
    (tmp_path / STAGING / "0.safetensors").write_bytes(bytes(2048))
    assert written_so_far(tmp_path) == "2.0 KiB"


def test_stopped_node_does_not_overwrite_its_initial_weights(gossamer, stored_weights, home, tmp_path):
    base = tmp_path / "base.safetensors"
    base.write_bytes(b"weights")
    disk = LocalDisk(home.run_folder(home.last_run()))
    trio.run(remember_base, disk, parse_run_spec('name = "no-base"'), base)
    assert not trio.run(base_files, disk)
    trio.run(remember_base, disk, parse_run_spec(f'name = "a"\ninit = "shared"\nstart = "{"ab" * 32}"'), base)
    assert "holds the model that this run started from" in gossamer("export", "--out", base.name).err
    assert base.read_bytes() == b"weights"
    assert gossamer("export", "--out", ".").code == ExitCode.OK


def check_full_disk(gossamer, monkeypatch, folder, name, *flags):
    def contents():
        return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}

    def fail(_descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    folder.mkdir()
    command = ["export", "--which", "live", "--out", str(folder / name)]
    assert gossamer(*command, "--dtype", "bf16").code == ExitCode.OK
    before = contents()
    with monkeypatch.context() as patch:
        patch.setattr("os.fsync", fail)
        failed = gossamer(*command, *flags)
    assert (failed.code, "free some space" in failed.err) == (ExitCode.DISK, True)
    assert contents() == before


def test_full_disk_leaves_the_earlier_weights(gossamer, stored_weights, tmp_path, monkeypatch):
    check_full_disk(gossamer, monkeypatch, tmp_path / "disk", "model.safetensors")


def test_full_disk_leaves_the_earlier_model(gossamer, tuned_home, tmp_path, monkeypatch):
    for number, arguments in enumerate([["adapter"], ["whole", "--merged"], ["model.gguf"]]):
        check_full_disk(gossamer, monkeypatch, tmp_path / f"disk-{number}", *arguments)
