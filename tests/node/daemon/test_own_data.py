"""What a node checks in its member's files before it trains on them or shares them."""

import contextlib
import shutil
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import trio
from msgspec.structs import replace

from gossamer.node.daemon.node_start import NodeStart, StartedBy
from gossamer.node.daemon.own_data import OwnData, ProtectedRecords, check_data_is_used
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.creation import prepare_home
from gossamer.node.home.folder import Home
from gossamer.node.runs.run_options import Option, RunOptions
from gossamer.node.shared_data.location import folder_name
from gossamer.node.shared_data.origins import remember_origins
from gossamer.node.shared_data.provenance import Originals, Provenance
from gossamer.node.shared_data.records import waiting_folder
from gossamer.training.data.documents import DataError
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.record_keys import key_of
from gossamer.training.privacy.ledger import Ledger
from gossamer.training.spec.run_spec import RECIPE, RunSpec, parse_run_spec, run_id
from gossamer.training.spec.shared_data import MixedSourceSpec, SharedDataSpec
from tests.node.daemon.in_process import daemon_main
from tests.node.shared_data.members import write
from tests.training.private_runs import RECORDS, SPEC, charge, write_records

TEXT = parse_run_spec('name = "plain"\ndata.source = "text"\n')
ONE_BYTE = parse_run_spec('name = "plain"\ndata.source = "text"\n[one_byte]')
PLAIN = parse_run_spec(
    f'name = "plain"\nrecipe = {RECIPE}\nmodel.kind = "huggingface"\ndata.source = "jsonl"\n'
)
SHARED = replace(
    PLAIN, data=replace(PLAIN.data, shared=SharedDataSpec(size_bytes=1, listing="a" * 64, listing_bytes=1))
)


@pytest.fixture
def home(tmp_path: Path) -> Home:
    prepare_home(home := Home.at(tmp_path / "home"))
    charge(Ledger(home.privacy_folder), np.array([key_of(RECORDS[0].encode())], np.uint64))
    return home


@pytest.fixture
def mine(tmp_path: Path) -> Path:
    return write_records(tmp_path / "data" / "mine.jsonl", RECORDS).parent


def check(home: Home, spec: RunSpec, data: Path | None, *, joins: bool = False, trains: bool = True) -> None:
    home.run_folder(run_id(spec)).mkdir(exist_ok=True)
    OwnData(home, NodeConfig(data_path=data, train=trains), spec).check_at_start(is_first_join=joins)


@pytest.mark.parametrize("spec", [TEXT, ONE_BYTE, PLAIN, SHARED])
def test_a_run_without_noise_is_refused(home, mine, spec):
    with pytest.raises(ProtectedRecords, match=r"mine\.jsonl") as refusal:
        check(home, spec, mine)
    assert "gossamer data unprotect --data" in str(refusal.value.fix)
    check(home, spec, write_records(mine / "mine.jsonl", RECORDS[1:]))


async def test_the_node_itself_refuses(home, mine):
    config = NodeConfig(data_path=mine, listen=("/ip4/127.0.0.1/tcp/0",), upnp=False, dashboard_port=0)
    with (
        pytest.RaisesGroup(ProtectedRecords, allow_unwrapped=True, flatten_subgroups=True),
        trio.fail_after(120),
    ):
        await daemon_main(home, config, TEXT)()


def test_only_what_the_run_would_use_counts(home, mine):
    check(home, parse_run_spec(SPEC), mine)
    check(home, PLAIN, mine, trains=False)
    with pytest.raises(ProtectedRecords):
        check(home, PLAIN, mine, joins=True)
    with pytest.raises(ProtectedRecords):
        check(home, SHARED, mine, trains=False)


def test_a_founders_copy_counts_but_not_that_of_a_member_who_joined(home, mine):
    shutil.copytree(mine, home.run_folder(run_id(SHARED)) / folder_name(SHARED.shared_data))
    with pytest.raises(ProtectedRecords):
        check(home, SHARED, None)
    check(home, SHARED, mine, joins=True)
    check(home, SHARED, mine)


def test_a_spec_that_is_started_without_its_data_is_refused(home, mine):
    shutil.copytree(mine, waiting := waiting_folder(home.runs_folder, SHARED.shared_data))
    with pytest.raises(ProtectedRecords):
        check(home, SHARED, None)
    shutil.rmtree(waiting)
    Provenance(Originals.of("jsonl", DataLocation(mine)), b"", b"").store(
        home.runs_folder, SHARED.shared_data
    )
    with pytest.raises(ProtectedRecords):
        check(home, SHARED, None)


def test_every_source_of_a_mixture_counts(home, mine):
    source = partial(MixedSourceSpec, size_bytes=1, listing_bytes=1, source="jsonl", share=0.5)
    first = replace(SHARED.shared_data, label="first")
    data = replace(SHARED.data, shared=first, mixed=(source(listing="b" * 64, label="mine"),))
    remember_origins(home, spec := replace(SHARED, data=data), [mine])
    with pytest.raises(ProtectedRecords):
        check(home, spec, None)


def test_secrets_are_named_in_a_warning(tmp_path, mine, log_entries):
    prepare_home(home := Home.at(tmp_path / "new"))
    (mine / "prod.env").write_text("PASSWORD=made-up\n")
    check(home, TEXT, mine)
    assert [each["log_level"] for each in log_entries if "prod.env" in each["event"]] == ["warning"]


@pytest.mark.parametrize(
    ("started_by", "is_option", "has_joined", "is_refused"),
    [
        ("join", True, False, True),
        ("run", True, True, True),
        ("run", True, False, False),
        ("join", False, True, False),
    ],
)
def test_data_that_a_shared_run_would_ignore_is_refused(
    home: Home, mine: Path, started_by: StartedBy, is_option: bool, has_joined: bool, is_refused: bool
) -> None:
    options = RunOptions(settings={"data_path": Option(str(mine), None)} if is_option else {})
    start = NodeStart(home, NodeConfig(data_path=mine), SHARED, started_by=started_by, to_remember=options)
    if has_joined:
        check(home, SHARED, None, joins=True)
        write(home.run_folder(run_id(SHARED)), {"data/train-00000.records": "a"})
    with pytest.raises(DataError, match="brings its own data") if is_refused else contextlib.nullcontext():
        check_data_is_used(start, SHARED)
