"""A run ends when every member's data is learned, or on request, and says whose data it has covered."""

import json

import pytest
import torch
import transformers
import trio

from gossamer.cli.main import main
from gossamer.common.errors import GossamerError
from gossamer.netsim.run.trained_swarm import LinkSpec, train_swarm
from gossamer.netsim.world.queries import (
    has_unmerged_steps,
    have_one_model,
    last_merge_of,
    merged_tokens_of,
    settled_tokens_of,
)
from gossamer.node.base.base import spec_based_on
from gossamer.node.history.run_history import RunHistory
from gossamer.node.history.training_record import training_record
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.language_task import LanguageTask
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.publish.model_card import BaseModel, ModelCard, write_card
from gossamer.training.publish.model_folder import write_model
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import load_run_spec, run_id
from tests.netsim.swarms.node_status import status_of
from tests.netsim.swarms.progress.shared_data_runs import BATCH, SPEC, Swarm, data_of
from tests.netsim.waiting import until
from tests.training.tiny_models import VOCABULARY, tokenizer

STEPS = 100
ADAPTIVE = (
    SPEC.replace('"every"', '"adaptive"')
    .replace("steps = 200", f"steps = {STEPS}")
    .replace("every_steps = 20", "every_steps = 10")
)


def swarm_of(*speeds, spec=ADAPTIVE):
    """Each member has data of its own, which lasts for one epoch."""
    return Swarm([data_of(STEPS * BATCH, seed + 1) for seed in range(len(speeds))], speeds, spec)


async def finish(*nodes):
    for node in nodes:
        await node.mode.wait_finished()
    assert have_one_model(nodes)


def record_of(node):
    history = RunHistory()
    history.observe(status_of(node))
    history.count_merges(node.mode.merge_chain(), node.spec)
    return training_record(history, None)


def test_majority_waits_for_a_slow_members_data():
    async def script(world):
        fast, _, slow = nodes = await world.start_all()
        await until(lambda: slow.step >= STEPS / 2, 100)
        assert status_of(fast).pace.waits_for == slow.contact.local
        assert status_of(fast).remaining_s == pytest.approx(STEPS / 2, rel=0.2)
        assert sum(fast.mode.trainer.stage) / 2 == pytest.approx(slow.step, abs=3)
        await finish(*nodes)
        assert settled_tokens_of(slow) >= STEPS * BATCH
        return record_of(fast)

    record = swarm_of(0.5, 0.5, 0.1, spec=ADAPTIVE.replace("every_steps = 10", "every_steps = 2")).run(script)
    assert [0.97 <= member.epochs <= 1.25 for member in record.members] == [True] * 3
    assert not record.finished_without


@pytest.mark.parametrize(("limit", "text"), [("", "does not wait for"), ("slowdown_max = 30", "waits until")])
def test_a_far_slower_member_is_awaited_only_on_request_and_both_learn_the_cost(limit, text, log_entries):
    async def script(world):
        fast, slow = await world.start_all()
        await until(lambda: slow.step >= 5, 100)
        assert (fast.step < STEPS / 2) == bool(limit)

    spec = ADAPTIVE.replace("[train]", f"[train]\n{limit}")
    swarm_of(0.3, 0.02, spec=spec).run(script)
    warnings = [entry["event"] for entry in log_entries if entry["event"].startswith("the run ")]
    assert all(text in warning for warning in warnings)
    assert sorted("this node" in warning for warning in warnings) == [False, True]


def test_latecomer_finishes_its_share_while_the_founder_keeps_contributing():
    async def script(world):
        founder = await world.start(0)
        await until(lambda: founder.step >= STEPS / 2, 100)
        late = await world.start(1, bootstrap=0)
        await finish(founder, late)
        assert late.step >= STEPS
        assert 1.3 * STEPS < founder.step < 1.7 * STEPS

    swarm_of(0.4, 0.4).run(script)


def test_a_member_that_stays_paused_is_given_up():
    async def script(world):
        fast, slow = await world.start_all()
        await until(lambda: slow.step >= 10, 100)
        assert status_of(fast).pace.waits_for == slow.contact.local
        world.pause(1)
        await until(lambda: status_of(fast).pace.waits_for is None, 10)
        await finish(fast, slow)
        assert not has_unmerged_steps(slow)
        return record_of(fast)

    record = swarm_of(0.5, 0.1, spec=ADAPTIVE.replace("[train]", "[train]\nslowdown_max = 6")).run(script)
    assert min(member.epochs for member in record.members) < 0.2
    assert not record.finished_without


@pytest.mark.parametrize("how", ["paused", "offline"])
def test_run_waits_for_the_share_of_a_member_that_is_away(how):
    async def script(world):
        fast, slow = await world.start_all()
        await until(lambda: slow.step >= 30, 100)
        if how == "paused":
            world.pause(1, 60)
        else:
            await world.leave(1)
            await world.leave(0)
            fast = await world.start(0)
        await until(lambda: "gossamer finish" in fast.current_problem(), 60)
        assert slow.contact.local[-8:] in fast.current_problem()
        slow = slow if how == "paused" else await world.start(1)
        await finish(fast, slow)
        assert merged_tokens_of(slow) >= 0.95 * STEPS * BATCH

    swarm_of(0.5, 0.2).run(script)


def test_half_of_the_members_can_finish_sooner():
    async def script(world):
        nodes = await world.start_all()
        await until(lambda: nodes[2].step >= 10, 100)
        votes = nodes[0].mode.request_finish(cancel=False)
        assert (votes.votes, votes.votes_needed) == (1, 2)
        await until(lambda: nodes[2].step >= 20, 100)
        assert nodes[1].mode.request_finish(cancel=False).votes == 2
        await finish(*nodes)
        assert nodes[2].step < 30
        assert len(last_merge_of(nodes[2]).contributors) == 3
        assert all("asked to finish" in status_of(node).stop_reason for node in nodes)

    swarm_of(0.5, 0.5, 0.1).run(script)


def test_member_that_has_left_with_everything_merged_is_not_missed():
    async def script(world):
        stays, leaves = await world.start_all()
        await until(lambda: settled_tokens_of(leaves), 100)
        await world.leave(1)
        await finish(stays)
        assert not record_of(stays).finished_without
        assert not status_of(stays).problems

    swarm_of(0.5, 0.5).run(script)


def test_members_that_lose_each_other_finish_and_say_so():
    async def script(world):
        nodes = await world.start_all()
        await until(lambda: settled_tokens_of(nodes[1]), 100)
        world.network.cut(*([machine.peer] for machine in world.machines))
        for node, other in (nodes, nodes[::-1]):
            await finish(node)
            record = record_of(node)
            assert record.finished_without == [other.contact.local[-8:]]
            assert min(member.epochs for member in record.members) < 0.6
        with pytest.raises(GossamerError, match="already finished"):
            node.mode.request_finish(cancel=False)
        return record

    record = swarm_of(0.5, 0.2, spec=ADAPTIVE + "[merge]\nperiod_s = 5.0\nwait_s_max = 10.0").run(script)
    card = ModelCard(run="run", run_id="", data="", tokens=1, record=record)
    text = write_card(card, HuggingFaceSpec(), BaseModel(), adapter=False, chats=False)
    assert "finished the run without" in text
    assert "| Data read |" in text


FACTS = [dict(zip("ABCDEF", "uvwxyz", strict=True)), dict(zip("GHIJKL", "opqrst", strict=True))]


def test_export_knows_the_facts_of_a_fast_and_of_a_slow_member(tmp_path):
    base, file, out = tmp_path / "base", tmp_path / "run.toml", tmp_path / "tuned"
    torch.manual_seed(0)
    sizes = {"hidden_size": 96, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=VOCABULARY, initializer_range=0.2, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(base)
    words = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer(), eos_token="<end>")
    words.save_pretrained(base)
    paths = [tmp_path / "fast.jsonl", tmp_path / "slow.jsonl"]
    for path, facts in zip(paths, FACTS, strict=True):
        records = [{"prompt": f"{n}:{key}", "completion": facts[key]} for n in range(100) for key in facts]
        path.write_text("\n".join(map(json.dumps, records)))
    options = [
        "--model",
        str(base),
        "--lora",
        "--data",
        str(paths[0]),
        "--sized-for",
        "cpu",
        "--steps",
        "120",
    ]
    assert main(["train", "new", str(file), *options]) == 0
    spec = trio.run(spec_based_on, load_run_spec(file), base)

    def trainer_of(path):
        data, cpu = DataLocation(path, cache=path.with_suffix(".tokens")), torch.device("cpu")
        task = LanguageTask(spec, Pretrained.read(base), data, part=None, seed=b"", device=cpu, folder=base)
        return Trainer(spec, task, run=run_id(spec), peer=path.stem)

    fast, slow = map(trainer_of, paths)
    result = train_swarm(spec, [fast, slow], LinkSpec(2.5e6, 0.02), seed=0, step_s=[0.4, 2.0])
    card = ModelCard(run="run", run_id="", data="", tokens=1)
    write_model(out, fast.task, fast.layout.views(result.weights), merged=True, card=card, dtype=None)
    model = transformers.AutoModelForCausalLM.from_pretrained(out)

    def answer(key):
        return words.decode(model(torch.tensor([words.encode(f"42:{key}")])).logits[0, -1].argmax())

    assert [{key: answer(key) for key in facts} for facts in FACTS] == FACTS
    assert result.together
