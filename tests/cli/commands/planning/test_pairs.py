"""``--pairs`` pins sentence pairs in a new run, and a member that lacks them still trains."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from gossamer.cli.exit_codes import ExitCode
from gossamer.gossip.blobs.manifests import BlobMissing
from gossamer.node.home.disk import LocalDisk
from gossamer.node.model.stored_weights import open_store
from gossamer.node.runs.pair_files import intact_pairs_file, pairs_file, pairs_ref
from gossamer.node.shared_data.pairs import obtain_pairs
from gossamer.node.shared_data.pinning_pairs import with_pairs, with_pairs_checked_in
from gossamer.training.data.evaluation.pairs import stored_pairs
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.spec.run_spec import load_run_spec
from tests.cli.commands.planning.new_models import INPUTS, planned
from tests.cli.commands.planning.new_models import starts as starts
from tests.node.result.tuned_runs import spec_with

PAIRS = [(f"file {number} line {number}", f"line {number} {number} file") for number in (2999, 5000, 5001)]
TABLE = "right\twrong\n" + "".join(f"{right}\t{wrong}\n" for right, wrong in PAIRS)


@pytest.fixture(autouse=True)
def _table(home):
    Path("pairs.tsv").write_text(TABLE)


def test_the_spec_pins_the_pairs_and_counts_those_in_the_data(gossamer, home):
    spec, _ = planned(gossamer, "--lora", "--pairs", "pairs.tsv")
    assert (spec.pairs.count, spec.pairs.seen) == (3, 1)
    assert stored_pairs(intact_pairs_file(home, spec)) == PAIRS
    Path("more.txt").write_text(f"{PAIRS[1][0]}, {PAIRS[2][0]}")
    assert with_pairs_checked_in(spec, DataLocation(Path("more.txt")), home).pairs.seen == 2


def test_the_founder_names_unknown_columns_and_sees_the_first_pair(gossamer, home):
    Path("pairs.tsv").write_text("b\ta\n" + "".join(f"{wrong}\t{right}\n" for right, wrong in PAIRS))
    arguments = "train", "new", "run.toml", *INPUTS, "--lora", "--pairs", "pairs.tsv"
    assert "--pair-columns" in gossamer(*arguments).err
    assert f'"{PAIRS[0][0]}" is right' in gossamer(*arguments, "--pair-columns", "right=a,wrong=b").err
    assert stored_pairs(intact_pairs_file(home, load_run_spec(Path("run.toml")))) == PAIRS


def test_other_pairs_start_another_run(gossamer, starts):
    for table in (TABLE, TABLE, TABLE + "a b\tb a\n"):
        Path("pairs.tsv").write_text(table)
        assert gossamer("run", *INPUTS, "--pairs", "pairs.tsv").code == ExitCode.OK
    assert [(each.spec.name, each.spec.pairs.count) for each in starts] == [("model", 3)] * 2 + [
        ("model-2", 4)
    ]


def test_data_that_holds_the_table_is_refused(gossamer):
    Path("notes.txt").write_text(Path("notes.txt").read_text() + TABLE)
    done = gossamer("train", "new", "run.toml", *INPUTS, "--pairs", "pairs.tsv")
    assert (done.code, "out of --data" in done.err, Path("run.toml").exists()) == (
        ExitCode.CONFIG,
        True,
        False,
    )


@pytest.mark.parametrize("options", [INPUTS[2:], (*INPUTS, "--epsilon=8"), (*INPUTS, "--held-out=none")])
def test_a_run_that_would_not_report_them_is_refused(gossamer, options):
    done = gossamer("train", "new", "run.toml", *options, "--pairs", "pairs.tsv")
    assert (done.code, "--pairs" in done.err) == (ExitCode.USAGE, True)


async def test_a_damaged_copy_is_fetched_again_and_a_missing_one_only_warns(home, tmp_path, log_entries):
    spec = with_pairs(spec_with({}), PAIRS, DataLocation(None), home)
    file, store = pairs_file(home, spec.pairs), await open_store(LocalDisk(tmp_path / "store"))
    served = file.read_bytes()
    file.write_bytes(served.replace(b"5000", b"6000"))

    async def no_member(_ref, subject):
        raise subject.unavailable("no member is known")

    async def member(*_):
        return served

    await obtain_pairs(home, spec.pairs, store, SimpleNamespace(fetch=no_member))
    assert (intact_pairs_file(home, spec), file.name in log_entries[-1]["fix"]) == (None, True)
    with pytest.raises(BlobMissing):
        await store.get(pairs_ref(spec.pairs))
    await obtain_pairs(home, spec.pairs, store, SimpleNamespace(fetch=member))
    assert file.read_bytes() == await store.get(pairs_ref(spec.pairs)) == served
