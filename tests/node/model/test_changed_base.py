"""An export never merges adapters into a base model that has changed since the run started."""

import pytest
import trio

from gossamer.node.base.base import pack_model
from gossamer.node.model.export_request import Export
from gossamer.node.model.requests import WriteExport
from gossamer.node.model.results import write_result
from gossamer.node.model.weights import Provenance
from gossamer.training.models.formats.base_weights import BaseError
from gossamer.training.publish.model_card import TrainingRecord
from tests.training.streamed_runs import KINDS, make_run


@pytest.mark.parametrize("problem", ["has changed", "cannot be read"])
def test_only_the_adapters_can_be_exported_without_the_original_base(tmp_path, problem):
    run = make_run(tmp_path, KINDS["dense"], "q_proj")
    trainer = run.trainer("cpu", stream_from="disk")
    trainer.task.pretrained = trio.run(pack_model, run.base, trainer.task.pretrained)

    def export(request):
        write = WriteExport(request, bytes(32), Provenance(1, None), TrainingRecord(), [])
        return write_result(write, run.spec, trainer.task, trainer.layout.views(trainer.read()), False)

    assert export(Export(path=str(tmp_path / "before"), merged=True))["kind"] == "model"

    file = run.base / "model.safetensors"
    if problem == "has changed":
        file.write_bytes(file.read_bytes()[:-4] + b"\1\2\3\4")
    else:
        file.unlink()
    for request in (
        Export(path=str(tmp_path / "after"), merged=True),
        Export(path=str(tmp_path / "after.gguf")),
    ):
        with pytest.raises(BaseError, match=problem):
            export(request)
    assert not list(tmp_path.glob("after*"))
    written = export(Export(path=str(tmp_path / "adapters")))
    assert (written["kind"], problem in written["notes"][0]) == ("adapter", True)
    assert [file.name for file in (tmp_path / "adapters").glob("*.safetensors")] == [
        "adapter_model.safetensors"
    ]
