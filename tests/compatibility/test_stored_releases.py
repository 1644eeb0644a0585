"""Homes written by earlier releases still export and resume. test_stored_homes.py covers f45b162.

Each archive holds homes that were stopped midway, their data, and the output of ``status --json`` just before the stop:

* ``lora-b`` is one of two members that train adapters for a tiny chat model. Alone it cannot merge. In 5fce951 it has
  a held-out curve, a best merge, merges kept for a rollback and a blocked peer.
* ``scratch-a`` (5a3c07a) is the only member of a run from scratch, with Muon and merges in NF2.
* ``loop-a`` (5fce951) is the home of a ``gossamer.Swarm`` with ``Net``, at step 60. ``loop.safetensors`` is its export,
  and ``loop-live.safetensors`` holds the weights of its last checkpoint.

10bf192 is version 0.2.0, with recipe 2. Its homes remember their options, and paths that begin with ``/stored``:

* ``lora-a`` has two runs from ``run --model``: a finished one, and one whose data it shares with ``lora-b``.
* ``byte-a`` is the only member of a one-byte run with adapters.
* ``loop-a`` is the home of a ``gossamer.Swarm`` with ``AveragedNet``, at step 60. ``loop.safetensors`` is that model.

9ad1888 is version 0.3.0, with recipe 3:

* ``lora-a`` and ``lora-b`` trained two branches of one run, with whitening. The first is paused, and the second has
  ``--hours``. ``keeper`` has ``--no-train``, and holds the second branch.
* ``done-a`` has a finished run with a result.
* ``shards-a`` is paused at step 47 of one epoch over the four shards of ``large_records``.
* ``loop-a`` is the home of a ``gossamer.Swarm`` with ``Adapted`` layers and a parameter that only the optimizer has.

b206fcb is version 0.4.0, with recipe 4. Both of its runs mix two sources of shared data:

* ``scratch-a`` founded a run with ``--from-scratch``, and ``scratch-b`` joined it. Both are paused after merge 12, and
  have asked for a deadline.
* ``public-a`` has finished a run with ``--full`` and the rules for strangers.

203026f is version 0.5.0, with recipe 5:

* ``shards-a`` and ``shards-b`` pretrain a model whose merges rotate through four shards. The second was killed, and its
  last checkpoint was written during merge 7. The first was stopped later, so its last steps could not be merged.
* ``keeper`` joined that run with ``--no-train``, and was killed while it downloaded merge 7.
* ``byte-a`` and ``byte-b`` share the data of a one-byte run with adapters. The second was paused at its step 18, and
  followed the first until that stopped at step 69 of the run's 135.
"""

import contextlib
import hashlib
import io
import json
from functools import partial
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from gossamer import Swarm, WhitenedLoRA
from gossamer.node.model import chat_models
from gossamer.node.runs.trained_precision import remember_precision, trained_precision
from tests.compatibility.answers import missing_keys, shape
from tests.compatibility.stored_homes import (
    ANY_PORT,
    LOG,
    digest_of,
    has_company,
    head,
    node,
    off_hours,
    status_when,
)
from tests.compatibility.stored_homes import unpack as unpack

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("preloaded")]


def stored_status(name):
    return json.loads(Path(f"{name}.status.json").read_text())


@contextlib.contextmanager
def resumed(ask, name, *options, step, merge):
    """Run the home until it has trained beyond ``step`` and has ``merge``. Yield its stored and its current status."""
    stored = stored_status(name)
    with node(*options) as process:
        status = status_when(
            ask,
            process,
            lambda now: now["step"] > step and (now["last_merge"] or {}).get("height", 0) >= merge,
        )
        entries = [json.loads(line) for line in LOG.read_text().splitlines() if '"resumed"' in line]
        assert [entry["step"] for entry in entries] == [step]
        for key in ("peer", "run_id", "private"):
            assert status[key] == stored[key]
        assert list(missing_keys(shape(stored), shape(status))) == []
        yield stored, status


def exported(ask, out, *options):
    return ask("export", "--out", out, *options)["weights_hash"]


def test_adapters_of_5a3c07a(unpack, ask):
    unpack("5a3c07a", "lora-b")
    weights = "684d78d474f9df1ddb12e9d4159387b6144c717b0f4396f99d667b5f73d11b0d"
    assert exported(ask, "whole", "--merged") == weights
    with resumed(ask, "lora-b", "--data", "more-chats.jsonl", step=443, merge=16) as (_, status):
        assert status["last_merge"]["weights_hash"] == weights


def test_a_run_from_scratch_of_5a3c07a(unpack, ask):
    unpack("5a3c07a", "scratch-a")
    weights = "c3564f8de571c7640474a58a56106d9d81ae9f66515888af67998ff5e61e8e5a"
    assert exported(ask, "model.safetensors") == weights
    with resumed(ask, "scratch-a", "--data", "texts", "--part", "1/2", step=649, merge=43) as (_, status):
        assert status["last_merge"]["weights_hash"] != weights


def test_adapters_of_5fce951(unpack, ask):
    unpack("5fce951", "lora-b")
    weights = "80dbf4e60d17021d99b58fa34f7b72d16acf17d606c1c745d587f3c051354f96"
    best = "d222c511fba235d8b051e1f91e948ac939b09b114cccc77d2d301048fa3e36e5"
    assert (exported(ask, "last"), exported(ask, "best", "--which", "best")) == (weights, best)
    with resumed(ask, "lora-b", "--data", "more-chats.jsonl", step=286, merge=43) as (stored, status):
        assert status["last_merge"]["weights_hash"] == weights
        assert list(status["blocked"]) == ["12D3KooWCeJwggPof6WABPT2Z5QTxkKrQ2ugNAXqRg8RoG1yxvq1"]
        kept = [each | {"repair_voters": []} for each in stored["rollback"]["merges"]]
        assert status["rollback"]["merges"] == kept
        assert status["curve"]["points"][:2] == stored["curve"]["points"]
        merges = {member["peer"]: member["merges"] for member in status["contributions"]["members"]}
        assert all(
            merges[member["peer"]] >= member["merges"] for member in stored["contributions"]["members"]
        )
    assert trained_precision(next(Path("home/runs").glob("*/")), "cpu") in ("fp32", "bf16")


def test_a_home_chats_with_and_without_a_record_of_its_precision(unpack, ask, monkeypatch):
    unpack("5fce951", "lora-b")
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO()))
    requested, choose = [], chat_models.choose_frozen_base
    monkeypatch.setattr(
        chat_models, "choose_frozen_base", lambda *given: requested.append(given[3]) or choose(*given)
    )
    ask("chat", "Hello", "--max-tokens", "2")
    remember_precision(next(Path("home/runs").glob("*/")), "cpu", "nf4")
    ask("chat", "Hello", "--max-tokens", "2")
    assert requested == [None, "nf4"]


def frozen_matrix(rows=4, columns=8, scale=1):
    digest = hashlib.shake_128(b"(%d, %d)" % (rows, columns)).digest(rows * columns)
    values = torch.tensor(list(digest)).view(rows, columns) / 128 - 1
    return nn.Parameter(values * scale, requires_grad=False)


class Net(nn.Module):
    """Has frozen, tied, bf16 and local parameters, and the buffers of a BatchNorm."""

    def __init__(self):
        super().__init__()
        self.frozen = frozen_matrix()
        self.body = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16))
        self.first, self.second = nn.Linear(16, 16), nn.Linear(16, 16)
        self.second.weight = self.first.weight
        self.gain = nn.Parameter(torch.ones(16, dtype=torch.bfloat16))
        self.head = nn.Linear(16, 4)
        self.own = nn.ParameterDict({"offset": nn.Parameter(torch.zeros(4))})


def test_an_own_loop_of_5fce951(unpack, ask):
    unpack("5fce951", "loop-a")
    weights = "d91c5a65535434d04848b98dbf574706638039a50edb252ca42adba7616025dc"
    assert exported(ask, "model.safetensors") == weights
    torch.testing.assert_close(load_file("model.safetensors"), load_file("loop.safetensors"), rtol=0, atol=0)
    model = Net()
    optimizer = torch.optim.SGD([each for each in model.parameters() if each.requires_grad], lr=0.1)
    options = {"home": Path("home"), "local": ["own.*"], "private": True, "merge_every": 5}
    with Swarm("stored-loop", model, optimizer, **options) as swarm:
        assert swarm.step == 60
        state = model.state_dict()
        for name, value in load_file("loop-live.safetensors").items():
            assert torch.equal(state[name], value.to(state[name].dtype)), name
        model.head.bias.sum().backward()
        optimizer.step()
        swarm.merge()
        status = ask("status")
        assert status["run_id"] == "57647ee9973c0c357e87b8fd16ea2d5957ede803d9238d507a10df34a72170c4"
        assert status["last_merge"]["weights_hash"] != weights


def assert_history_is_kept(stored, status):
    for key in ("display_name", "held_out_digest"):
        assert status[key] == stored[key]
    points = stored["curve"]["points"]
    assert status["curve"]["points"][: len(points)] == points


def test_repeating_the_first_command_of_10bf192_resumes_its_run(unpack, ask):
    unpack("10bf192", "lora-a")
    runs = {run["name"]: (run["step"], run["is_finished"]) for run in ask("runs")["runs"]}
    assert runs == {"stored-finished": (30, True), "stored-shared": (101, False)}
    weights = "736c0d4548b62068ccb53c64a50b9f46896c646c2ca5b0cfb3b6d4034ca68beb"
    assert exported(ask, "finished", "--run", "stored-finished") == weights
    command = ("--model", "./base", "--data", "chats.jsonl", "--share-data", "--steps", "240")
    with resumed(ask, "lora-a", *command, step=101, merge=1) as (stored, status):
        assert_history_is_kept(stored, status)


def test_shared_data_of_10bf192(unpack, ask):
    unpack("10bf192", "lora-b")
    assert exported(ask, "last") == "b933c45103a2cef93f6b006a91c19df59730fd4d51f5f93c9db3efc7ddd09b89"
    with resumed(ask, "lora-b", step=104, merge=1) as (stored, status):
        assert_history_is_kept(stored, status)
        merges = {member["peer"]: member["merges"] for member in status["contributions"]["members"]}
        assert all(merges[each["peer"]] >= each["merges"] for each in stored["contributions"]["members"])


def test_one_byte_adapters_of_10bf192(unpack, ask):
    unpack("10bf192", "byte-a")
    assert exported(ask, "last") == "d720e27271ce233658984c2fbe052141716f2413e7901733026e455474add256"
    with resumed(ask, "byte-a", step=44, merge=0) as (stored, status):
        assert_history_is_kept(stored, status)
        assert status["records"]["applied"] > stored["records"]["applied"]
        assert not status["records"]["forked"]
        ask("log", "verify")


class AveragedNet(nn.Module):
    """Has what recipe 2 copies or compares: an index buffer, a moving average and a frozen matrix."""

    def __init__(self):
        super().__init__()
        self.frozen = frozen_matrix()
        self.register_buffer("order", torch.arange(8))
        self.body = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16))
        self.head = nn.Linear(16, 4)
        self.average = nn.Linear(16, 4).requires_grad_(False)


def test_an_own_loop_of_10bf192(unpack, ask):
    unpack("10bf192", "loop-a")
    weights = "5c019f1640282b3fd3fa0e172170913a422faa50426109662e4fd3cdb2551afd"
    assert exported(ask, "model.safetensors") == weights
    model = AveragedNet()
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=0.02)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
    options = {"home": Path("home"), "private": True, "steps": 120, "slowdown_max": 5}
    with Swarm("stored-loop", model, optimizer, scheduler=scheduler, **options) as swarm:
        assert (swarm.step, optimizer.param_groups[0]["lr"]) == (60, pytest.approx(0.01))
        torch.testing.assert_close(dict(model.state_dict()), load_file("loop.safetensors"))
        model.head.bias.sum().backward()
        optimizer.step()
        swarm.merge()
        status = ask("status")
        assert status["run_id"] == "6ca18b9ced57eccaa9bf291a37f75c6c64551cbec501b4a89ae2ba579ae44e2d"
        assert status["last_merge"]["weights_hash"] != weights


BRANCH_A = "854027e811d30a27cde83abba73cb46c5441ffb9a2cc0c5ae934650abc3dfe10"
BRANCH_B = "3b558e6d3a5da47e449be57eaa9c81c0465e9b66a7d7e6723b4f0be6e37c630f"


def test_a_paused_member_of_9ad1888(unpack, ask):
    unpack("9ad1888", "lora-a")
    assert exported(ask, "last") == BRANCH_A
    with node() as process:
        status = status_when(ask, process, lambda now: now["last_merge"] and now["pause"])
        assert (status["step"], status["pause"]["cause"]) == (131, "request")
        ask("resume")
        status, stored = status_when(ask, process, lambda now: now["step"] > 131), stored_status("lora-a")
        assert_history_is_kept(stored, status)
        assert list(missing_keys(shape(stored), shape(status))) == []


def test_a_member_with_hours_of_9ad1888(unpack, ask):
    unpack("9ad1888", "lora-b")
    assert exported(ask, "last") == BRANCH_B
    assert "22:00-07:00" in ask("config", "show")["hours"]["value"]


def test_a_keeper_of_9ad1888(unpack, ask):
    unpack("9ad1888", "keeper")
    with node() as process:
        status = status_when(ask, process, lambda now: now["last_merge"] and now["pause"])
        assert (status["last_merge"]["weights_hash"], status["pause"]["cause"]) == (BRANCH_B, "no-train")


def test_a_finished_run_of_9ad1888(unpack, ask):
    unpack("9ad1888", "done-a")
    stored, (run,) = stored_status("done-a"), ask("runs")["runs"]
    assert (run["step"], run["is_finished"], run["loss"]) == (30, True, stored["result"]["loss_after"])
    assert (
        exported(ask, "last")
        == exported(ask, "own", "--which", "live")
        == stored["last_merge"]["weights_hash"]
    )


def large_records():
    """Yield the 4.5 MB on which ``shards-a`` trained. Each record fills a sequence, and the answers' lengths differ."""
    for number in range(420):
        length = 4 + hashlib.sha256(str(number).encode()).digest()[0] % 70
        question = f"{number:03} " + "say it " * 12
        record = {
            "question": question[: 80 - length],
            "answer": ("yo-ho-" * 13)[:length],
            "padding": "." * 10_600,
        }
        yield json.dumps(record).encode() + b"\n"


def test_sharded_data_of_9ad1888_is_read_exactly_once(unpack, ask):
    unpack("9ad1888", "shards-a")
    Path("large.jsonl").write_bytes(b"".join(large_records()))
    with node() as process:
        assert status_when(ask, process, lambda now: now["phase"] == "paused")["step"] == 47
        ask("resume")
        status = status_when(ask, process, lambda now: now["phase"] == "finished")
        assert (status["step"], status["tokens"]) == (100, 14_463)
        assert_history_is_kept(stored_status("shards-a"), status)


class Adapted(nn.Module):
    def __init__(self, inputs, outputs):
        super().__init__()
        self.weight = frozen_matrix(outputs, inputs, scale=1 / 4)
        self.bias = nn.Parameter(torch.zeros(outputs))
        self.lora_A = nn.Linear(inputs, 4, bias=False)
        self.lora_B = nn.Linear(4, outputs, bias=False)


def test_an_own_loop_of_9ad1888(unpack, ask):
    unpack("9ad1888", "loop-a")
    assert (
        exported(ask, "model.safetensors")
        == "09aaa4386a0d89f144de74e2f04f1a048ec1a6593786ce98347d30b265799c58"
    )
    model, centers = (
        nn.Sequential(Adapted(8, 24), nn.Tanh(), Adapted(24, 16)),
        nn.Parameter(torch.zeros(16, 4)),
    )
    optimizer = WhitenedLoRA(model, lr=0.02)
    optimizer.add_param_group({"params": [centers], "lr": 0.01})
    compared = {"classes": ["north", "east", "south", "west"]}
    swarm = Swarm(
        "stored-loop", model, optimizer, home=Path("home"), private=True, steps=120, compare=compared
    ).start()
    try:
        assert swarm.step == 60
        torch.testing.assert_close(
            {**model.state_dict(), "centers": centers.data}, load_file("loop.safetensors")
        )
    finally:
        swarm.close(wait=False)


MERGE_12 = "bdcfbc35e5f4c55a25a674e43d08f79859312dbb1f8b980d97ef3b12e27af1ef"


def test_repeating_the_pretraining_command_of_b206fcb_resumes_its_run(unpack, ask):
    unpack("b206fcb", "scratch-a")
    stored = stored_status("scratch-a")
    (base,) = Path("home").glob("runs/*/base/model.safetensors")
    written_ns = base.stat().st_mtime_ns
    model = ("--model", "./shape", "--from-scratch", "--steps", "800", "--private")
    data = ("--data", "prose.jsonl", "--data", "sums.jsonl", "--mix", "75,25", "--share-data")
    with node(*model, *data, *ANY_PORT) as process:
        status = status_when(ask, process, lambda now: now["last_merge"] and now["pause"])
        assert (status["run_id"], status["step"]) == (stored["run_id"], 126)
        assert exported(ask, "last.safetensors") == MERGE_12
        ask("resume")
        status = status_when(ask, process, lambda now: now["step"] > 130)
        assert_history_is_kept(stored, status)
        assert list(missing_keys(shape(stored), shape(status))) == []
    assert base.stat().st_mtime_ns == written_ns


def test_a_member_of_b206fcb_recomputes_a_lost_state_from_the_outer_momentum(unpack, ask):
    unpack("b206fcb", "scratch-b")
    (last_state,) = Path("home").glob("runs/*/shards/3ebbf1e4*")
    last_state.unlink()
    with node(*ANY_PORT) as process:
        status = status_when(ask, process, lambda now: now["last_merge"] and now["pause"])
        assert (status["peer"], status["step"]) == (stored_status("scratch-b")["peer"], 125)
        assert exported(ask, "last.safetensors") == MERGE_12


def test_a_finished_public_run_of_b206fcb(unpack, ask):
    unpack("b206fcb", "public-a")
    stored = stored_status("public-a")
    assert exported(ask, "last") == stored["last_merge"]["weights_hash"]
    with node("--no-train", *ANY_PORT) as process:  # It measures nothing, so its result is the stored one.
        status = status_when(ask, process, lambda now: now["result"])
        assert status["run_id"] == stored["run_id"]
        for key in ("loss_before", "loss_after", "verdict", "tokens", "sources"):
            assert status["result"][key] == stored["result"][key]


MERGE_7 = "0c05bff1e8c2ad05afe622fad59e6ad270ef8147b484ac8376093c776cbf8957"
MERGE_7_TENSORS = "781f5b6d1c020ffc"
PROBED_STATE = "9a399a15a42651befadb731e1d2687929de1c07c73a4bf5d83b7208855147fe4"


class Member:
    """The running node of the home that was stored as ``name``."""

    def __init__(self, ask, process, name, home):
        self.name = name
        self.stored = stored_status(name)
        self.ask = partial(ask, home=home)
        self.status_when = partial(status_when, ask, process, home=home)

    def bootstrap(self):
        """Return the options with which another node finds this one."""
        return "--bootstrap", self.status_when(lambda now: now["addresses"])["addresses"][0]

    def assert_identity_is_kept(self, status):
        for key in ("peer", "run_id", "private", "display_name"):
            assert status[key] == self.stored[key]

    def assert_has_learned(self, status):
        points = self.stored["curve"]["points"]
        assert status["curve"]["points"][: len(points)] == points
        result = status["result"]
        assert result["loss_before"] == pytest.approx(self.stored["loss_at_start"], abs=0.01)
        assert result["loss_after"] < result["loss_before"]


@pytest.fixture
def start(ask, unpack):
    """A function that runs a home until the test ends."""

    def run(name, *options, home="home"):
        process = nodes.enter_context(node(*options, *ANY_PORT, home=home))
        return Member(ask, process, name, home)

    with contextlib.ExitStack() as nodes:
        yield run


def is_paused_with_a_merge(status):
    return status["phase"] == "paused" and head(status)


def has_result(status):
    return status["phase"] == "finished" and status["result"] and status["result"]["loss_after"]


def exported_tensors(ask, name, *options):
    ask("export", "--out", f"{name}.safetensors", *options)
    return load_file(f"{name}.safetensors")


@pytest.mark.parametrize(("name", "step", "distance"), [("shards-a", 372, 4.07), ("shards-b", 400, 4.25)])
def test_a_member_of_203026f_keeps_its_unmerged_steps(unpack, ask, start, name, step, distance):
    unpack("203026f", name)
    assert digest_of(exported_tensors(ask, "offline")) == MERGE_7_TENSORS
    member = start(name, *off_hours())
    status = member.status_when(is_paused_with_a_merge)
    member.assert_identity_is_kept(status)
    assert (status["step"], status["last_merge"]["height"], head(status)) == (step, 7, MERGE_7)
    merged = exported_tensors(ask, "merged")
    assert digest_of(merged) == MERGE_7_TENSORS
    live = exported_tensors(ask, "live", "--which", "live")
    unmerged = torch.cat([(live[key] - merged[key]).flatten() for key in merged])
    assert unmerged.norm().item() == pytest.approx(distance, abs=0.01)


def test_a_killed_member_of_203026f_trains_on_from_its_checkpoint(unpack, ask):
    unpack("203026f", "shards-b")
    with resumed(ask, "shards-b", *ANY_PORT, step=400, merge=7) as (stored, status):
        assert_history_is_kept(stored, status)


def test_the_members_of_203026f_merge_each_token_once_and_finish(unpack, start):
    unpack("203026f", "shards-a", "shards-b")
    founder = start("shards-a", *off_hours())
    friend = start("shards-b", *off_hours(), *founder.bootstrap(), home="shards-b")
    members = founder, friend
    for member in members:
        member.status_when(lambda now: is_paused_with_a_merge(now) and has_company(now))
    tokens = {member.name: member.ask("status")["tokens"] for member in members}
    # A contribution without steps counts as one token, and a step has about 15.
    expected = pytest.approx(tokens, abs=4)
    for _ in range(8):  # A request may be answered by the merge of a single shard, or without a slow member.
        merge = founder.ask("merge", "now")
        height = merge["height"]
        status = founder.status_when(lambda now, height=height: now["contributions"]["merges"] >= height)
        merged = {
            each["name"]: each["share"] * sum(tokens.values()) for each in status["contributions"]["members"]
        }
        if merged == expected:
            break
    assert merged == expected

    for member in members:
        member.ask("resume")
    ends = [member.status_when(has_result) for member in members]
    assert head(ends[0]) == head(ends[1]) != merge["weights_hash"]
    assert len({digest_of(exported_tensors(member.ask, member.name)) for member in members}) == 1
    for member, end in zip(members, ends, strict=True):
        member.assert_has_learned(end)
        assert end["held_out_digest"] == founder.stored["held_out_digest"]
        assert (end["discarded"], end["kept_branches"]) == ({}, [])


def test_a_keeper_of_203026f_continues_its_download(unpack, start):
    unpack("203026f", "keeper", "shards-a")
    keeper = start("keeper")
    status = keeper.status_when(lambda now: now["phase"] != "starting" and now["arrival"])
    keeper.assert_identity_is_kept(status)
    assert (status["arrival"]["received"], status["arrival"]["total"]) == (46_560, 62_080)
    start("shards-a", *off_hours(), *keeper.bootstrap(), home="shards-a")
    status = keeper.status_when(head)
    assert (status["last_merge"]["height"], head(status)) == (7, MERGE_7)


def assert_probes_are_kept(member, *, step, run_step, cause):
    status = member.status_when(lambda now: now["phase"] == "paused" and now["records"]["state"])
    member.assert_identity_is_kept(status)
    assert (status["step"], status["run_step"], status["pause"]["cause"]) == (step, run_step, cause)
    assert (status["records"]["applied"], status["records"]["state"]) == (15_688, PROBED_STATE)


def agrees_with_the_other_member(status):
    return status["records"]["agree"] and status["reading"] and status["reading"]["members"] == 2


def test_a_one_byte_run_of_203026f_takes_exactly_its_remaining_steps(unpack, start):
    unpack("203026f", "byte-b", "byte-a")
    friend = start("byte-b")
    assert_probes_are_kept(friend, step=18, run_step=68, cause="request")
    model = ("--model", "./base", "--one-byte", "--name", "stored-one-byte", "--private")
    data = ("--data", "chats.jsonl", "--share-data", "--epochs", "6")
    founder = start("byte-a", *model, *data, *off_hours(), *friend.bootstrap(), home="byte-a")
    assert_probes_are_kept(founder, step=51, run_step=69, cause="hours")

    # The friend takes all the remaining steps, so their number does not depend on speed.
    friend.status_when(lambda now: now["run_step"] == 69)
    friend.ask("resume")
    friend.status_when(has_result)
    founder.ask("resume")
    states = set()
    for member, step in ((founder, 51), (friend, 18 + 66)):
        end = member.status_when(lambda now: has_result(now) and agrees_with_the_other_member(now))
        member.assert_has_learned(end)
        assert end["held_out_digest"] == founder.stored["held_out_digest"]
        assert (end["step"], end["reading"]["epochs"]) == (step, pytest.approx(6, abs=0.005))
        states.add(end["records"]["state"])
    assert len(states) == 1
    assert PROBED_STATE not in states
