"""Which tensors of a user's model are merged, and how they are changed."""

import copy
import subprocess
import sys

import pytest
import torch
from torch import nn

from gossamer.loop.discovery import ModelError, find_tensors
from gossamer.loop.frozen import FrozenFingerprints
from gossamer.loop.logged import LoggedValues
from gossamer.loop.ranks import Order, Ranks
from gossamer.loop.sampler import SwarmSampler
from gossamer.loop.weights import ModelWeights


class Model(nn.Module):
    def __init__(self, width=4):
        super().__init__()
        self.embedding = nn.Embedding(5, width)
        self.base = nn.Linear(width, width).requires_grad_(False)
        self.norm = nn.BatchNorm1d(width)
        self.head = nn.Linear(width, 5, bias=False)
        self.head.weight = self.embedding.weight
        self.register_buffer("mask", torch.full((2,), float("-inf")))
        self.register_buffer("pointer", torch.tensor([3]))
        self.register_buffer("cache", torch.ones(2), persistent=False)


def weights_of(model, *local):
    weights = ModelWeights(model, local, Ranks())
    return weights, torch.empty(sum(each.entry.size for each in weights.merged))


def test_importing_gossamer_does_not_import_torch():
    code = (
        "import sys, gossamer; print('torch' in sys.modules, 'trio' in sys.modules, 'Swarm' in dir(gossamer))"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True).split() == [
        "False",
        "False",
        "True",
    ]


@pytest.mark.parametrize(
    "wrap", [lambda model: model, nn.DataParallel, lambda model: torch.compile(model, backend="eager")]
)
def test_tied_weights_count_once_and_only_statistics_are_averaged(wrap):
    found = find_tensors(wrap(Model()), ())
    assert [(each.name, each.kind, *each.aliases) for each in found.merged] == [
        ("embedding.weight", "embedding", "head.weight"),
        ("norm.weight", "norm"),
        ("norm.bias", "norm"),
        ("norm.running_mean", "buffer"),
        ("norm.running_var", "buffer"),
        ("norm.num_batches_tracked", "buffer"),
    ]
    assert [each.name for each in found.frozen] == ["base.weight", "base.bias"]


def test_local_tensors_are_neither_merged_nor_compared():
    found = find_tensors(Model(), ["norm.*", "base.bias"])
    assert [each.name for each in found.merged + found.frozen] == ["embedding.weight", "base.weight"]


@pytest.mark.parametrize(
    ("model", "local", "cause"),
    [
        (Model(), ["nrom.*"], "'nrom.*' in local matches no tensor"),
        (Model().requires_grad_(False), [], "no trainable parameters"),
        (nn.Sequential(nn.LazyLinear(3)), [], "0.weight has no values"),
        (nn.Linear(2, 2, device="meta"), [], "weight has no values"),
    ],
)
def test_a_model_that_cannot_be_merged_is_refused(model, local, cause):
    with pytest.raises(ModelError) as refused:
        find_tensors(model, local)
    assert cause in refused.value.what


def test_the_first_difference_from_the_run_is_named():
    entries = [each.entry for each in find_tensors(Model(), ()).merged]
    larger, fewer = Model(), Model()
    larger.extra = nn.Parameter(torch.ones(1))
    fewer.norm.bias.requires_grad_(False)
    for model, difference in [
        (Model(6), "embedding.weight has the shape (5, 6) here, and (5, 4) in the run"),
        (larger, "this model has extra, and the run does not merge it"),
        (fewer, "the run has a trainable parameter norm.bias, and this model does not"),
    ]:
        with pytest.raises(ModelError) as refused:
            weights_of(model)[0].follow(entries, "ours")
        assert refused.value.what == f"this is not the model of the run ours: {difference}"


def test_modules_in_another_order_are_the_same_model():
    first = nn.ModuleDict({"a": nn.Linear(2, 3), "b": nn.Linear(3, 1)})
    second = nn.ModuleDict({"b": nn.Linear(3, 1), "a": nn.Linear(2, 3)})
    (source, flat), (target, _) = weights_of(first), weights_of(second)
    target.follow([each.entry for each in source.merged], "ours")
    source.execute(Order.READ, flat)
    target.execute(Order.WRITE, flat)
    torch.testing.assert_close(second.state_dict(), first.state_dict(), rtol=0, atol=0)


def fingerprints(model):
    return FrozenFingerprints(find_tensors(model, ()).frozen)


def test_frozen_weights_agree_across_precisions_and_a_difference_is_named():
    model = Model()
    theirs = fingerprints(model).digests
    fingerprints(copy.deepcopy(model).bfloat16()).check(theirs, "ours", excused=())
    model.base.weight[0, 0] += 1
    with pytest.raises(ModelError, match=r"first difference is in base\.weight$"):
        fingerprints(model).check(theirs, "ours", excused=["base.bias"])
    fingerprints(model).check(theirs, "ours", excused=["base.weight"])
    with pytest.raises(ModelError, match="different number"):
        FrozenFingerprints([]).check(theirs, "ours", excused=())


@pytest.mark.parametrize("stored_as", [torch.float32, torch.bfloat16, torch.float16])
def test_copies_of_a_base_in_fp16_and_bf16_agree_and_a_fine_tuned_one_does_not(stored_as):
    def base(dtype, noise=0.0):
        rng = torch.Generator().manual_seed(0)
        values = 0.02 * torch.randn(100, 3000, generator=rng)
        values = (
            values.add_(torch.randn(100, 3000, generator=rng), alpha=0.02 * noise).to(stored_as).to(dtype)
        )
        frozen = [nn.Parameter(row, requires_grad=False) for row in values]
        return fingerprints(nn.ParameterList([nn.Parameter(torch.ones(1)), *frozen]))

    base(torch.float16).check(base(torch.bfloat16).digests, "ours", excused=())
    base(torch.bfloat16).check(base(torch.float16).digests, "ours", excused=())
    with pytest.raises(ModelError, match="first difference"):
        base(torch.bfloat16, noise=0.006).check(base(torch.bfloat16).digests, "ours", excused=())


@pytest.mark.parametrize(
    "dtype", [torch.bfloat16, torch.float16, torch.float32, torch.float64, torch.complex64]
)
def test_small_changes_add_up_in_any_dtype(dtype):
    model = nn.ParameterList([torch.ones(3, 2, dtype=dtype).t()])
    weights, flat = weights_of(model)
    identity = model[0]
    for _ in range(1024):
        weights.execute(Order.ADD, flat.fill_(2**-14))
    assert model[0] is identity
    assert model[0].real.tolist() == [[1.0625] * 3] * 2
    weights.execute(Order.WRITE, flat.fill_(1 + 2**-14))
    weights.execute(Order.READ, flat.zero_())
    assert set(flat.tolist()) == {1 + 2**-14}, "rounding must not look like training"


def test_a_variance_stays_positive_and_a_counter_whole():
    model = nn.BatchNorm1d(2)
    weights, flat = weights_of(model)
    model.running_mean = torch.tensor([1.0, -1.0])  # Modules may replace their buffers.
    model.num_batches_tracked += 10
    weights.execute(Order.ADD, flat.fill_(-1.75))
    assert model.running_mean.tolist() == [-0.75, -2.75]
    assert model.running_var.tolist() == pytest.approx([0.1, 0.1])
    assert model.num_batches_tracked.item() == 8


def test_a_change_does_not_invalidate_a_graph():
    model = nn.Linear(2, 1)
    weights, flat = weights_of(model)
    loss = model(torch.ones(2, requires_grad=True)).sum()
    weights.execute(Order.ADD, flat.fill_(1))
    loss.backward()
    assert model.weight.grad.tolist() == [[1, 1]]


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (lambda model: setattr(model, "norm", nn.BatchNorm1d(4)), "norm.weight was replaced"),
        (lambda model: setattr(model, "extra", nn.Linear(1, 1)), "extra.weight was replaced, added"),
        (lambda model: model.base.requires_grad_(True), "base.weight became trainable"),
    ],
)
def test_a_changed_model_is_reported(change, cause):
    model = Model()
    weights, _ = weights_of(model)
    model.double().load_state_dict(Model().state_dict())
    weights.check_unchanged()
    change(model)
    with pytest.raises(ModelError, match=cause):
        weights.check_unchanged()


@pytest.mark.parametrize("move", [torch.clone, torch.Tensor.double, torch.Tensor.bfloat16, torch.t])
def test_a_merge_reaches_a_parameter_whose_data_was_replaced(move):
    model = nn.Linear(2, 2, bias=False)
    weights, flat = ModelWeights(model, (), Ranks()), torch.arange(4.0)
    weights.execute(Order.WRITE, flat)
    model.weight.data = move(model.weight.data)
    expected = model.weight.flatten() + flat
    weights.execute(Order.ADD, flat)
    weights.execute(Order.READ, flat)
    assert model.weight.flatten().tolist() == flat.tolist() == expected.tolist()


def test_nothing_is_written_if_a_shape_has_changed():
    model = Model()
    weights, flat = weights_of(model)
    weights.execute(Order.READ, flat)
    before = model.embedding.weight.clone()
    model.norm.running_var = torch.ones(9)
    with pytest.raises(ModelError, match=r"shape of norm\.running_var"):
        weights.execute(Order.ADD, flat.fill_(1))
    assert torch.equal(model.embedding.weight, before)


def sampler(position, order_seed, rank=(0, 1)):
    return SwarmSampler(101, position, run_seed=7, order_seed=order_seed, rank=rank)


def test_members_and_ranks_read_disjoint_parts():
    parts = [sampler(lambda k=k: (k, 2), k, (rank, 2)) for k in range(2) for rank in range(2)]
    epochs = [[list(part) for part in parts] for _ in range(2)]
    assert [len(part) for part in parts] == [len(part) for part in epochs[0]] == [25] * 4
    assert len({example for part in epochs[0] for example in part}) == 100
    assert epochs[0] != epochs[1]


def test_a_member_gives_up_a_part_when_another_joins():
    position = [0, 1]
    examples = iter(sampler(lambda: position, 0))
    first = {next(examples) for _ in range(20)}
    position[1] = 2
    rest, theirs = set(examples), set(sampler(lambda: (1, 2), 1))
    assert not rest & theirs
    assert first | rest | theirs == set(range(101))


def test_the_logged_loss_is_averaged_until_it_is_taken(tmp_path):
    logged = LoggedValues(tmp_path)
    for step, value in enumerate((1, torch.tensor(2.0, requires_grad=True), 4.0, 6.0)):
        logged.add("loss", step, value)
    assert (logged.take_loss(), logged.take_loss()) == (3.25, None)
    with pytest.raises(TypeError, match="2 elements"):
        logged.add("loss", 4, torch.ones(2))
    with pytest.raises(ValueError, match="cannot log"):
        logged.add("\x1b[2J", 4, 1)


def test_a_new_run_merges_the_loss_and_no_target_network_and_an_existing_run_keeps_its_tensors():
    online, scale = nn.Linear(4, 4), torch.ones(1, requires_grad=True)
    nn.init.zeros_(online.bias)
    model = nn.ModuleDict({"online": online, "target": copy.deepcopy(online), "later": nn.Linear(4, 4)})
    weights = ModelWeights(model, (), Ranks(), [*online.parameters(), scale])
    assert weights.unwanted([each.entry for each in find_tensors(model, ()).merged]) == ["optimizer_params.0"]
    weights.exclude(weights.unwanted(None))
    assert {name.split(".")[0] for name in weights.snapshot()} == {"online", "later", "optimizer_params"}
    weights.check_unchanged()
    weights.execute(Order.ADD, torch.ones(41))
    assert scale.item() == 2
    with pytest.raises(ModelError, match=r"another optimizer trains target\.weight"):
        weights.add_optimized(list(model.parameters()))
    assert len(find_tensors(online, ["optimizer_params.*"], [scale]).merged) == 2


def test_a_range_that_splits_tensors_is_read_and_changed_without_the_rest():
    weights, flat = weights_of(Model())
    weights.execute(Order.READ, flat)
    expected = flat.clone()
    expected[7:22] += 1
    weights.execute(Order.ADD, flat.fill_(1), slice(7, 22))
    weights.execute(Order.READ, flat.fill_(9), slice(21, 26))
    assert torch.equal(flat[21:26], expected[21:26])
    assert flat[0] == flat[-1] == 9
    weights.execute(Order.READ, flat)
    assert torch.equal(flat, expected)
