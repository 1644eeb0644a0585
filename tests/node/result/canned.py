"""A run of two members, and its result."""

from gossamer.node.history.run_history import KnownMember, RunHistory
from gossamer.node.history.tally import MemberTally, MergeCounter, Tally
from gossamer.node.result.comparison import Comparison
from gossamer.node.result.report import run_result
from gossamer.training.spec.run_spec import RunSpec

SPEC = RunSpec(name="demo")


def history_of():
    tally = Tally(height=2, merges=2, weight=4, members={"ada": MemberTally(2, 1), "bo": MemberTally(2, 3)})
    return RunHistory(
        own_peer="ada",
        members={
            "ada": KnownMember("Ada", 1000),
            "bo": KnownMember("Bo", 3000),
            "keeper": KnownMember("", 0),
        },
        counter=MergeCounter(current=tally),
        is_finished=True,
        timed_tokens=500,
        timed_s=1800,
    )


def result_of(before, after):
    losses = Comparison(before=before, after=after, standard_error=0.01, documents=20, targets=900)
    return run_result(SPEC, losses, history_of())
