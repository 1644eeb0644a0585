"""The runs of version 0.7.0 (d9256127, recipe 6) resume in place. All were stopped cleanly, midway.

* ``teach-a`` and ``teach-b`` train adapters and rows on shared records, with sentence pairs, a replay and a best merge.
  The first holds the base model in 4 bits, and the second joined with a ticket.
* ``public-a`` is the steward of a run for strangers, and has blocked a peer. ``public-b`` is a volunteer.
* ``epsilon-a`` trains alone with ``--epsilon 3``.
"""

from pathlib import Path
from typing import NamedTuple

import pytest
from safetensors.torch import load_file

from gossamer.node.home.folder import Home
from gossamer.node.runs.trained_precision import trained_precision
from gossamer.training.privacy.ledger import Ledger
from tests.compatibility.stored_homes import ANY_PORT, digest_of, node, off_hours, status_when
from tests.compatibility.stored_homes import unpack as unpack
from tests.compatibility.stored_trainers import assert_trains_on
from tests.compatibility.stored_trainers import resume as resume

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("hurried")]


class Stored(NamedTuple):
    run: str
    merged: str
    """The digest of the exported adapters."""
    step: int


RELEASE = "d9256127"
BLOCKED = "12D3KooWDpJ7As7BWAwRMfu1VU2WCqNjvq387JEYKDBj4kx6nXTN"
STORED = {
    "teach-a": Stored("e0d9d227ca8bce62", "ea97bf702371a96c", 82),
    "teach-b": Stored("e0d9d227ca8bce62", "ea97bf702371a96c", 123),
    "public-a": Stored("8da30926b3beaf04", "9066c2e4965996ce", 123),
    "public-b": Stored("8da30926b3beaf04", "9066c2e4965996ce", 138),
    "epsilon-a": Stored("7014361b2638cb1c", "0dcb5360c33bc530", 42),
}


def folder_of(name):
    return Path("home", "runs", STORED[name].run).absolute()


def exported(ask, which):
    ask("export", "--which", which, "--out", which)
    return digest_of(load_file(f"{which}/adapter_model.safetensors"))


@pytest.mark.parametrize(("name", "precision"), [("teach-a", "nf4"), ("teach-b", "fp32")])
def test_a_taught_model_keeps_all_that_it_trains_with(unpack, ask, resume, name, precision):
    if precision == "nf4":
        pytest.importorskip("bitsandbytes")
    unpack(RELEASE, name)
    assert (exported(ask, "merged"), exported(ask, "best")) == (STORED[name].merged, "841e83522e298f97")
    assert trained_precision(folder_of(name), "cpu") == precision
    Path("prose.jsonl").unlink()  # The shared records must suffice.

    trainer = resume(STORED[name].run, STORED[name].step)
    assert trainer.task.base_precision == precision
    pairs = [tuple(line.split("\t")) for line in Path("pairs.tsv").read_text().splitlines()[1:]]
    assert trainer.task.pairs == pairs
    sharpened = folder_of(name) / "replay" / "0.safetensors"
    assert (sharpened.exists(), trainer.replay.pool.tokens) == (True, 0)
    assert_trains_on(trainer)
    trainer.run_slice(3)  # Writing begins once two steps have been timed.
    assert [each for step in range(10) for each in trainer.replay.sequences(step)]
    assert not sharpened.exists(), "the replay's texts were written again"


@pytest.mark.parametrize("name", ["public-a", "public-b"])
def test_a_public_run_trains_on(unpack, ask, resume, name):
    unpack(RELEASE, name)
    assert exported(ask, "merged") == STORED[name].merged
    assert_trains_on(resume(STORED[name].run, STORED[name].step))


@pytest.mark.parametrize("name", ["public-a", "public-b"])
def test_the_stranger_stays_blocked(unpack, ask, name):
    unpack(RELEASE, name)
    with node(*ANY_PORT, *off_hours(), "--no-public") as process:
        status = status_when(ask, process, lambda now: now["phase"] == "paused")
    assert (status["run_id"][:16], status["step"]) == (STORED[name].run, STORED[name].step)
    assert status["stewards"]["blocked"] == [BLOCKED]


def test_the_ledger_goes_on_from_the_spent_budget(unpack, ask, resume):
    unpack(RELEASE, "epsilon-a")
    assert exported(ask, "merged") == STORED["epsilon-a"].merged
    ledger, run = Ledger(Path("home/privacy")), Home.at(Path("home")).last_run()
    stored = ledger.spent(run)
    assert (stored.epsilon, stored.epsilon_max, stored.steps) == (pytest.approx(1.92, abs=0.005), 3, 42)

    trainer = resume(STORED["epsilon-a"].run, STORED["epsilon-a"].step)
    assert trainer.privacy.epsilon == stored.epsilon  # A figure that has been shown never falls.
    assert_trains_on(trainer)
    spent = ledger.spent(run)
    assert (spent.epsilon_max, spent.steps) == (3, 43)
    assert stored.epsilon <= spent.epsilon < 2
