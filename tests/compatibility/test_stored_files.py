"""Files, invites and adverts written by commit f45b162 are still read the same way."""

import json
import shutil
from pathlib import Path
from typing import Any

from gossamer.node.base.base import spec_based_on
from gossamer.p2p.identity.advert import read_list
from gossamer.p2p.identity.invite import Invite
from gossamer.training.data.batches.labelled import LabelledData
from gossamer.training.spec.run_spec import load_run_spec, run_id

HERE = Path(__file__).parent
ANSWERS: dict[str, Any] = json.loads((HERE / "answers.json").read_text())
THEN_UNIX_S = 1_797_900_000


async def test_a_run_that_starts_from_an_exported_model_has_the_same_id(tmp_path: Path) -> None:
    shutil.unpack_archive(HERE / "homes" / "export.zip", tmp_path)
    spec = await spec_based_on(load_run_spec(tmp_path / "run.toml"), tmp_path / "model.safetensors")
    assert run_id(spec).hex() == "71ef18f9b577a7eae3518ee49bf3dcdbbe41fa52cac1dd6e4ced0896deb7d764"


def test_held_out_split_is_unchanged() -> None:
    data = LabelledData.load(HERE / "homes" / "examples.npz", inputs=4, classes=2)
    assert data.held_out_digest.hex() == ANSWERS["gossip: eval"]["held_out_digest"]


def test_an_invite_is_read() -> None:
    answer, status = ANSWERS["gossip: invite"], ANSWERS["gossip: status"]
    invite = Invite.parse(answer["invite"], THEN_UNIX_S)
    assert invite.run.hex() == status["run_id"]
    assert invite.expires_unix_s == answer["expires_unix_s"]
    assert invite.swarm_key is not None


def test_an_advert_is_read() -> None:
    (advert,), unusable = read_list(ANSWERS["text: advertise"]["advert"].encode(), THEN_UNIX_S, origin="here")
    assert (advert.claim.name, unusable) == ("kept-one-byte", [])
