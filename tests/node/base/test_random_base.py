"""A member draws the founder's random weights again, and downloads only what does not match their hashes."""

import pytest
import torch

from gossamer.node.base.base import pack_model
from gossamer.node.base.base_source import _fill_by_drawing
from gossamer.node.base.random_base import redraw_base, spec_with_random_base
from gossamer.node.downloads import files
from gossamer.training.models import pretrained as pretrained_module
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import parse_run_spec
from tests.node.downloads.members import Member
from tests.training.tiny_models import save_model

SEGMENT = 8192
SPEC = 'name = "a"\nmodel = { kind = "huggingface", from_scratch = true, context = 16 }'


@pytest.fixture(autouse=True)
def _small_segments(monkeypatch):
    monkeypatch.setattr(pretrained_module, "SEGMENT_BYTES", SEGMENT)
    monkeypatch.setattr(files, "SEGMENT_BYTES", SEGMENT)


async def join(folder, redraw, *, family="llama"):
    save_model(folder / "shape", family)
    base = folder / "founder"
    spec = await spec_with_random_base(parse_run_spec(SPEC), folder / "shape", base)
    pretrained = Pretrained.from_bytes((await pack_model(base, Pretrained.read(base))).to_bytes())
    member = Member(folder)
    await member.folder.fill_from_local(pretrained, own=None, elsewhere=[])

    async def draw(target):
        redraw(spec, pretrained, target)

    await _fill_by_drawing(member.folder, draw, folder / "drawn")
    assert not (folder / "drawn").exists()
    return member


@pytest.mark.parametrize("family", ["llama", "gpt2"])
async def test_the_draw_does_not_depend_on_pytorchs_samples(tmp_path, monkeypatch, family):
    def with_other_samples(*arguments):
        monkeypatch.setattr(torch, "default_generator", torch.Generator())  # The real one is then not seeded.
        redraw_base(*arguments)

    member = await join(tmp_path, with_other_samples, family=family)
    assert not member.folder.missing


async def test_a_segment_that_differs_is_left_to_the_download(tmp_path):
    def with_flaw(spec, pretrained, target):
        redraw_base(spec, pretrained, target)
        data = bytearray((target / "model.safetensors").read_bytes())
        data[SEGMENT + 5] ^= 1
        (target / "model.safetensors").write_bytes(data)

    member = await join(tmp_path, with_flaw)
    assert [segment.start for segment in member.folder.missing] == [SEGMENT]
    assert not (member.folder.path / "model.safetensors").exists()
