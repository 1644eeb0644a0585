"""``train continue --remaining`` takes the steps that a run has left, on the data that it has not read."""

from pathlib import Path

import pytest
import trio
from msgspec.structs import replace
from structlog.testing import capture_logs

from gossamer.cli.exit_codes import ExitCode
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.messages import Review
from gossamer.gossip.merge.rules.record import MergeRound
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.disk import LocalDisk
from gossamer.node.planning.step_time import StepTime
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.node.trainer.building import build_trainer
from gossamer.node.trainer.protocol import Prepare
from gossamer.training.inner.optimizers import learning_rate
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.run_spec import RECIPE, canonical_bytes, load_run_spec, parse_run_spec, run_id
from tests.cli.commands.stored_runs import store_run
from tests.gossip.merge.rules.records import PEERS, committed, record_on

SPEC = parse_run_spec(f"""
name = "notes"
recipe = {RECIPE}
model = {{ layers = 1, width = 8, heads = 1, context = 32 }}
data = {{ source = "text", held_out_bytes = 4096 }}
train = {{ steps = 44, batch = 4 }}
optimizer.warmup_steps = 2
""")
DATA = Path("notes.txt")


@pytest.fixture
def train(home, monkeypatch):
    """Take steps of a run as its node would, and return the sequences that were read."""

    def run(spec, steps):
        store_run(home, spec)
        folder, config = home.run_folder(run_id(spec)), NodeConfig(data_path=DATA, device="cpu")
        setup = Prepare(canonical_bytes(spec), config, home, folder, "ada")
        trainer, read = build_trainer(Trainer, setup, None, None, None), []
        take = trainer.reader.take
        trainer.reader.take = lambda count: read.extend(numbers := take(count)) or numbers
        trainer.run_slice(steps)
        trio.run(Checkpoints(LocalDisk(folder)).save, steps, trainer.save())
        return read

    home.create()
    DATA.write_text("".join(f"Box {number} is in the attic.\n" for number in range(500)))
    monkeypatch.setattr(
        "gossamer.node.planning.length.step_time", lambda *_: StepTime(0.5, "cpu", is_timed=True)
    )
    return run


def continued(gossamer, file, *options):
    result = gossamer("train", "continue", file, "--data", str(DATA), *options)
    assert result.code == ExitCode.OK, result.err
    return load_run_spec(Path(file)), result.out


def test_a_run_that_is_continued_twice_reads_nothing_twice(gossamer, train):
    read = train(SPEC, 14)
    second, _ = continued(gossamer, "second.toml", "--remaining")
    assert second.train.steps == 30
    assert second.optimizer.learning_rate == pytest.approx(learning_rate(SPEC.optimizer, 44, 14))
    read += train(second, 10)
    third, _ = continued(gossamer, "third.toml", "--remaining", "--learning-rate", "0.001")
    assert (third.train.steps, third.optimizer.learning_rate) == (20, 0.001)
    read += train(third, 20)
    assert len(set(read)) == 44 * 4
    assert "no steps left" in gossamer("train", "continue", "more.toml", "--remaining").err
    afresh, said = continued(gossamer, "more.toml")
    assert len(afresh.train.continues) == 3
    assert "unfinished" not in said


def test_a_continued_run_starts_from_the_rate_that_repairs_have_left(gossamer, train, home):
    train(SPEC, 14)
    unrepaired, _ = continued(gossamer, "unrepaired.toml", "--remaining", "--which", "live")
    record = record_on(MergeRound.genesis(run_id(SPEC)), contributors=PEERS[:1])
    review = Review(standings=[], verdicts=[], signatures=[], rollback_height=0, restores=0, repairs=2)
    chain = MergeChain(LocalDisk(home.run_folder(run_id(SPEC))), run=run_id(SPEC), limits=DEFAULT_LIMITS)
    trio.run(chain.add, committed(replace(record, review=review), PEERS[:3]))
    rest, _ = continued(gossamer, "rest.toml", "--remaining", "--run", "notes")
    assert rest.optimizer.learning_rate == pytest.approx(unrepaired.optimizer.learning_rate / 4)
    more, _ = continued(gossamer, "more.toml", "--run", "notes")
    assert more.optimizer.learning_rate == more.earlier.peak_rate == SPEC.optimizer.learning_rate / 4


def test_a_run_is_kept_until_its_continuation_has_trained(gossamer, train):
    train(SPEC, 14)
    second, _ = continued(gossamer, "second.toml", "--remaining")
    remove = ("runs", "remove", run_id(SPEC).hex(), "--yes")
    refused = gossamer(*remove)
    assert (refused.code, "second.toml continues from it" in refused.err) == (ExitCode.FAILED, True)
    train(second, 1)
    assert gossamer(*remove).code == ExitCode.OK
    continued(gossamer, "third.toml")
    assert gossamer("runs", "remove", "notes", "--yes", "--force").code == ExitCode.OK


def test_without_the_option_only_the_schedule_starts_over(gossamer, train):
    train(SPEC, 14)
    spec, said = continued(gossamer, "more.toml")
    assert spec.train.steps == 44
    assert "last 30 steps, add --remaining" in said
    assert "unread data first" in said
    assert gossamer("train", "continue", "x.toml", "--remaining", "--steps", "9").code == ExitCode.USAGE


def test_a_continued_run_keeps_its_traffic_budget_unless_that_is_changed(gossamer, train):
    train(SPEC, 14)
    second, _ = continued(gossamer, "second.toml", "--remaining", "--traffic", "50GB")
    train(second, 2)
    third, _ = continued(gossamer, "third.toml")
    assert second.schedule.traffic_bytes_max == third.schedule.traffic_bytes_max == 50 * 10**9
    assert not continued(gossamer, "fourth.toml", "--traffic", "none")[0].schedule.traffic_bytes_max


def test_other_data_is_reported(gossamer, train):
    train(SPEC, 14)
    spec, _ = continued(gossamer, "more.toml", "--remaining")
    DATA.write_text(DATA.read_text().replace("attic", "cellar"))
    with capture_logs() as entries:
        train(spec, 1)
    assert any("the data has changed" in entry["event"] for entry in entries)
