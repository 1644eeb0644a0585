"""Exporting or continuing a run from the home of a stopped node."""

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch
from safetensors.torch import load_file

from gossamer.cli.exit_codes import ExitCode
from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.store import BlobStore
from gossamer.node.base.base import pack_model, spec_based_on
from gossamer.node.downloads.files import ModelFolder
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import Home
from gossamer.node.model.continuation import continue_run
from gossamer.node.model.last_result import stored_model
from gossamer.node.runs.past_runs import PastRun, copy_base_from_past_runs
from gossamer.node.runs.stored_run import StoredRun
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.outer.averaging import weights_hash
from gossamer.training.spec.run_spec import load_run_spec, parse_run_spec, run_id
from gossamer.training.spec.sections import MuonSpec, OneByteSpec
from tests.cli.commands.stored_runs import SPEC
from tests.cli.commands.stored_runs import stored_weights as stored_weights
from tests.cli.commands.stored_runs import trainer as trainer
from tests.training.tiny_models import TUNED, save_model

Gossamer = Any


def test_the_last_merge_is_exported_when_the_node_is_down(
    gossamer: Gossamer, stored_weights: torch.Tensor, trainer: Trainer, tmp_path: Path
) -> None:
    done = gossamer("export", "--out", "model.safetensors", "--json")
    assert done.code == ExitCode.OK, done.err
    assert "no node is running in this home" in done.err
    assert "step 2 of 4" in done.err
    assert json.loads(done.out)["weights_hash"] == weights_hash(stored_weights).hex()
    written = load_file(tmp_path / "model.safetensors")
    torch.testing.assert_close(written, dict(trainer.layout.views(stored_weights)), rtol=0, atol=0)


def test_export_to_a_folder_writes_a_file_in_it(
    gossamer: Gossamer, stored_weights: torch.Tensor, tmp_path: Path
) -> None:
    (tmp_path / "models").mkdir()
    assert gossamer("export", "--out", "models", "--which", "live").code == ExitCode.OK
    assert (tmp_path / "models" / "model.safetensors").is_file()


def test_export_without_a_merge_suggests_live_weights(
    gossamer: Gossamer, home: Home, stored_weights: torch.Tensor
) -> None:
    (home.run_folder(run_id(SPEC)) / "node.json").unlink()
    refused = gossamer("export", "--out", "model.safetensors")
    assert refused.code == ExitCode.FAILED
    assert "there is no merged model yet" in refused.err
    assert "--which live" in refused.err


def test_export_fails_for_a_bad_path(gossamer: Gossamer, stored_weights: torch.Tensor) -> None:
    nowhere = gossamer("export", "--which", "live", "--out", "nowhere/model.safetensors")
    assert (nowhere.code, "cannot write" in nowhere.err) == (ExitCode.FAILED, True)
    assert "No such file or directory" in nowhere.err


@pytest.mark.parametrize("file_bytes", ["1GB", "40KB"])
async def test_a_pretrained_model_may_be_in_several_files(
    home: Home, tmp_path: Path, file_bytes: str
) -> None:
    save_model(tmp_path / "model", "llama", max_shard_size=file_bytes)
    spec = await spec_based_on(parse_run_spec(TUNED), tmp_path / "model")
    folder = home.run_folder(run_id(spec))
    folder.mkdir(parents=True)
    store = BlobStore(LocalDisk(folder), quota_bytes=1 << 30)
    packed = await pack_model(tmp_path / "model", Pretrained.read(tmp_path / "model"))
    await ModelFolder(folder, store).fill_from_local(packed, own=tmp_path / "model", elsewhere=[])
    await store.put(packed.to_bytes(), owner="base", sync=True)
    model, layout = await stored_model(home, PastRun(run_id(spec), spec, own_step=1), spec)
    assert model is not None
    assert len(model.pretrained.weights) == (1 if file_bytes == "1GB" else 2)
    assert layout.total == spec.model.parameters


async def test_one_byte_run_has_no_stored_weights(home: Home) -> None:
    run = PastRun(
        bytes(32), msgspec.structs.replace(SPEC, init="shared", one_byte=OneByteSpec(step_size=0.01)), 1
    )
    home.create()
    with pytest.raises(GossamerError, match="has left no weights in this home") as refused:
        await continue_run(
            home, await StoredRun.open(home, run), run.spec, home.data_folder, learning_rate=None
        )
    assert "gossamer run, and then gossamer export" in refused.value.fix


def test_export_from_an_empty_home_reports_no_node(gossamer: Gossamer, home: Home) -> None:
    assert gossamer("export", "--out", "model.safetensors").code == ExitCode.NO_DAEMON
    home.remember_run(run_id(SPEC))
    assert gossamer("export", "--out", "model.safetensors").code == ExitCode.NO_DAEMON


def test_locked_home_is_not_read(gossamer: Gossamer, home: Home, stored_weights: torch.Tensor) -> None:
    with home.lock():
        assert "not responding" in gossamer("export", "--out", "model.safetensors").err
        running = gossamer("train", "continue", "more.toml")
    assert running.code == ExitCode.TAKEN
    assert "gossamer stop" in running.err


def test_continue_starts_from_the_last_weights(
    gossamer: Gossamer, home: Home, stored_weights: torch.Tensor, tmp_path: Path
) -> None:
    result = gossamer("train", "continue", "more.toml", "--steps", "9", "--learning-rate", "0.001")
    assert result.code == ExitCode.OK, result.err
    for part in ("2 of 4 steps", "9 more steps", "gossamer run --run more.toml", "gossamer invite"):
        assert part in result.out
    spec = load_run_spec(tmp_path / "more.toml")
    assert (spec.name, spec.train.steps, spec.optimizer.learning_rate) == ("notes", 9, 0.001)
    assert spec.init == "shared"
    copy_base_from_past_runs(home, spec, home.run_folder(run_id(spec)) / "shards")
    (blob,) = (home.run_folder(run_id(spec)) / "shards").iterdir()
    assert blob.name.startswith(str(spec.start))
    assert blob.read_bytes() == stored_weights.numpy().tobytes()
    copy_base_from_past_runs(home, spec, home.run_folder(run_id(spec)) / "shards")


def test_continue_ignores_a_data_path_that_is_meant_for_other_runs(
    gossamer: Gossamer, stored_weights: torch.Tensor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "other.txt").write_text("text")
    monkeypatch.setenv("GOSSAMER_DATA_PATH", str(tmp_path / "other.txt"))
    result = gossamer("train", "continue", "more.toml", "--steps", "9")
    assert result.code == ExitCode.OK, result.err


def test_continue_for_epochs(gossamer: Gossamer, stored_weights: torch.Tensor, tmp_path: Path) -> None:
    result = gossamer("train", "continue", "more.toml", "--epochs", "0.5", "--members", "2")
    assert "about 50% of the data, when 2 members" in result.out, result.err
    assert load_run_spec(tmp_path / "more.toml").train.steps > SPEC.train.steps


def test_continue_does_not_overwrite_a_file(
    gossamer: Gossamer, stored_weights: torch.Tensor, tmp_path: Path
) -> None:
    (tmp_path / "more.toml").write_text("mine")
    assert gossamer("train", "continue", "more.toml").code == ExitCode.FAILED
    assert (tmp_path / "more.toml").read_text() == "mine"


def test_earlier_run_is_continued_by_id(
    gossamer: Gossamer, home: Home, stored_weights: torch.Tensor, tmp_path: Path
) -> None:
    """Starting an edited spec replaces the home's last run, so the earlier run must be named."""
    home.remember_run(bytes(32))
    assert gossamer("train", "continue", "more.toml").code == ExitCode.FAILED
    result = gossamer("train", "continue", "more.toml", "--run", run_id(SPEC).hex())
    assert (result.code, "2 of 4 steps" in result.out) == (ExitCode.OK, True)
    assert gossamer("train", "continue", "other.toml", "--run", "last").code == ExitCode.USAGE
    assert "the run abababababababab" in gossamer("train", "continue", "other.toml", "--run", "ab" * 32).err


def test_continue_needs_a_checkpoint(gossamer: Gossamer, home: Home) -> None:
    assert "no run to take part in" in gossamer("train", "continue", "more.toml").err
    home.remember_run(run_id(SPEC))
    assert "no checkpoint" in gossamer("train", "continue", "more.toml").err


def test_adamw_rate_scales_with_the_muon_rate() -> None:
    from gossamer.training.spec.sections import with_learning_rate

    before = MuonSpec()
    after = with_learning_rate(before, before.learning_rate / 2)
    assert isinstance(after, MuonSpec)
    assert after.adamw_learning_rate == before.adamw_learning_rate / 2
