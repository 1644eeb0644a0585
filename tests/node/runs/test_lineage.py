"""A continued run knows the rate that was chosen last, and everyone's credit."""

import shutil

import pytest
import trio
from msgspec.structs import replace

from gossamer.node.history.run_history import HISTORY_FILE, KnownMember, RunHistory
from gossamer.node.history.tally import MemberTally, MergeCounter, Tally
from gossamer.node.history.training_record import training_record
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import Home
from gossamer.node.runs.lineage import rate_reached, training_before, training_through, with_earlier
from gossamer.node.runs.past_runs import past_run
from gossamer.training.spec.run_spec import RECIPE, parse_run_spec, run_id, spec_as_toml
from gossamer.training.spec.sections import with_learning_rate
from tests.cli.commands.stored_runs import store_run
from tests.gossip.merge.rules.records import PEERS

ADA, BO, *_ = PEERS


def history_of(tokens):
    members = {peer: MemberTally(merges=1, weight=count) for peer, count in tokens.items()}
    tally = Tally(height=1, merges=1, weight=sum(tokens.values()), members=members)
    known = {peer: KnownMember("Bo" if peer == BO else "", count) for peer, count in tokens.items()}
    return RunHistory(own_peer=ADA, members=known, counter=MergeCounter(current=tally))


class Runs:
    def __init__(self, folder, recipe):
        self.home = Home.at(folder)
        self.spec = parse_run_spec(
            f'name = "a"\nrecipe = {recipe}\noptimizer.learning_rate = 0.05\ntrain.steps = 1000'
        )

    def train(self, tokens):
        store_run(self.home, self.spec, 400)
        disk = LocalDisk(self.home.run_folder(run_id(self.spec)))
        trio.run(HISTORY_FILE.write, disk, history_of(tokens))

    def trained(self):
        return trio.run(training_through, self.home, past_run(self.home, run_id(self.spec)))

    def plan_the_rest(self, chosen_rate=None):
        old = self.spec
        train = replace(old.train, steps=old.train.steps - 400, continues=(run_id(old).hex(),))
        optimizer = with_learning_rate(old.optimizer, rate_reached(old, 400))
        spec = replace(old, train=train, optimizer=optimizer, init="shared", start=run_id(old).hex())
        spec = with_earlier(spec, self.trained())
        if chosen_rate:
            spec = replace(spec, optimizer=with_learning_rate(optimizer, chosen_rate))
        self.spec = parse_run_spec(spec_as_toml(spec))


@pytest.mark.parametrize("recipe", [5, RECIPE])
@pytest.mark.parametrize(("chosen", "peak"), [(None, 0.05), (0.005, 0.005)])
def test_only_a_chosen_rate_replaces_the_peak(tmp_path, recipe, chosen, peak):
    runs = Runs(tmp_path, recipe)
    for rate in (chosen, None):
        runs.train({ADA: 100})
        runs.plan_the_rest(rate)
    runs.train({ADA: 100})
    assert (runs.trained().peak_rate, runs.trained().tokens) == (peak, 300)


@pytest.mark.parametrize(("recipe", "is_removed"), [(5, False), (RECIPE, True)])
def test_members_of_an_earlier_run_keep_their_credit(tmp_path, recipe, is_removed):
    runs = Runs(tmp_path, recipe)
    runs.train({ADA: 300, BO: 600})
    runs.plan_the_rest()
    if is_removed:
        shutil.rmtree(runs.home.runs_folder)
    earlier = trio.run(training_before, runs.home, runs.spec)
    record = training_record(history_of({ADA: 100}), None, None, earlier)
    assert [(row.label, row.tokens, row.merges, row.share) for row in record.members] == [
        (f"Bo ({BO[-8:]})", 600, 1, pytest.approx(0.6)),
        (ADA[-8:], 400, 2, pytest.approx(0.4)),
    ]
