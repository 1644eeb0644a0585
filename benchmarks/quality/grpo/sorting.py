"""A small transformer that sorts digits, and GRPO on its LoRA adapters.

The model is a function of its weights, because TRL's GRPOTrainer would spend most of the time on overhead.
"""

from __future__ import annotations

from functools import cache

import torch
from safetensors.torch import load, save
from torch import Tensor
from torch.nn import functional

from gossamer.common.buffers import Data
from gossamer.training.inner.learner import SliceReport, Snapshot
from gossamer.training.layout import ParameterLayout
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.tensor_table import TensorEntry

DIGITS, WIDTH, HEADS, LAYERS, RANK = 4, 32, 2, 2, 4
GROUP = 8
"""Rollouts per prompt."""
START_REWARD = 0.2
LINEAR = {
    f"{layer}.{name}": (outputs * WIDTH, inputs * WIDTH)
    for layer in range(LAYERS)
    for name, outputs, inputs in [("qkv", 3, 1), ("out", 1, 1), ("up", 4, 1), ("down", 1, 4)]
}
ADAPTERS = [
    TensorEntry(f"{name}.{half}", shape, "weight")
    for name, (outputs, inputs) in LINEAR.items()
    for half, shape in [("a", (RANK, inputs)), ("b", (outputs, RANK))]
]

Weights = dict[str, Tensor]


def draw_prompts(count: int, generator: torch.Generator) -> Tensor:
    return torch.randint(10, (count, DIGITS), generator=generator)


EVALUATED = draw_prompts(2000, torch.Generator().manual_seed(-1))


def logits(weights: Weights, tokens: Tensor) -> Tensor:
    """Return the predictions that follow the prompt and each later token."""
    rows, length = tokens.shape
    hidden = weights["tokens"][tokens] + weights["positions"][:length]
    for layer in range(LAYERS):
        mixed = functional.linear(functional.layer_norm(hidden, [WIDTH]), weights[f"{layer}.qkv"])
        heads = mixed.view(rows, length, 3, HEADS, -1).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(*heads, is_causal=True)
        hidden = hidden + functional.linear(attended.transpose(1, 2).flatten(2), weights[f"{layer}.out"])
        wide = functional.linear(functional.layer_norm(hidden, [WIDTH]), weights[f"{layer}.up"])
        hidden = hidden + functional.linear(wide.relu(), weights[f"{layer}.down"])
    return functional.linear(hidden[:, DIGITS - 1 :], weights["head"])


def log_probabilities(weights: Weights, prompts: Tensor, answers: Tensor) -> Tensor:
    predictions = logits(weights, torch.cat([prompts, answers[:, :-1]], 1))
    return predictions.log_softmax(2).gather(2, answers[..., None]).squeeze(2)


@torch.no_grad()
def expected_reward(weights: Weights, prompts: Tensor = EVALUATED) -> float:
    """Return the probability that a rollout is right. Each prompt has one right answer, so nothing is sampled."""
    return log_probabilities(weights, prompts, prompts.sort().values).sum(1).exp().mean().item()


@cache
def pretrained() -> Weights:
    """Return a model that has learned from right answers until its expected reward is START_REWARD."""
    generator = torch.Generator().manual_seed(0)
    shapes = LINEAR | {"tokens": (10, WIDTH), "positions": (2 * DIGITS, WIDTH), "head": (10, WIDTH)}
    weights = {
        name: (torch.randn(shape, generator=generator) / shape[1] ** 0.5).requires_grad_()
        for name, shape in shapes.items()
    }
    optimizer = torch.optim.Adam(weights.values(), 1e-3)
    while expected_reward(weights, EVALUATED[:200]) < START_REWARD:
        prompts = draw_prompts(64, generator)
        optimizer.zero_grad()
        (-log_probabilities(weights, prompts, prompts.sort().values).mean()).backward()
        optimizer.step()
    return {name: values.detach() for name, values in weights.items()}


class Grpo:
    """The part of a ``Learner`` that a simulated node needs. ``spec`` gives the steps, the rollouts and the rate.

    It has the defaults of GRPOTrainer: every rollout is used once, there is no KL penalty, advantages are scaled
    within their group, and AdamW's rate decays linearly.
    """

    reader = None

    def __init__(self, spec: RunSpec, base: Weights, member: int = 0) -> None:
        self.spec, self._base = spec, base
        self.layout = ParameterLayout.of_table(ADAPTERS)
        self.step = self.idle_steps = self.tokens = 0
        self._adapters = torch.zeros(self.layout.total)
        self._generator = torch.Generator().manual_seed(spec.seed)
        for name, values in self.layout.views(self._adapters).items():
            if name.endswith(".a"):
                values.uniform_(-1, 1, generator=self._generator).div_(values.shape[1] ** 0.5)
        self._generator.manual_seed(1000 * spec.seed + member + 1)
        self._optimizer = torch.optim.AdamW([self._adapters.requires_grad_()], weight_decay=0.0)

    def _weights(self, adapters: Tensor) -> Weights:
        halves = self.layout.views(adapters)
        return self._base | {
            name: self._base[name].addmm(halves[f"{name}.b"], halves[f"{name}.a"]) for name in LINEAR
        }

    def run_slice(self, steps: int) -> SliceReport:
        rewards = [self._take_step() for _ in range(steps)]
        return SliceReport(steps, steps * self.spec.train.batch, 1 - sum(rewards) / steps)

    def _take_step(self) -> float:
        train, weights = self.spec.train, self._weights(self._adapters)
        tokens = prompts = draw_prompts(train.batch // GROUP, self._generator).repeat_interleave(GROUP, 0)
        with torch.no_grad():
            for _ in range(DIGITS):
                chances = logits(weights, tokens)[:, -1].softmax(1)
                tokens = torch.cat([tokens, chances.multinomial(1, generator=self._generator)], 1)
        answers = tokens[:, DIGITS:]
        rewards = (answers == prompts.sort().values).all(1).float().view(-1, GROUP)
        advantages = (rewards - rewards.mean(1, keepdim=True)) / (rewards.std(1, keepdim=True) + 1e-4)
        self._optimizer.zero_grad()
        (-advantages.view(-1, 1) * log_probabilities(weights, prompts, answers)).mean().backward()
        torch.nn.utils.clip_grad_norm_(self._adapters, 1.0)
        self._optimizer.param_groups[0]["lr"] = self.spec.optimizer.learning_rate * (
            1 - self.step / train.steps
        )
        self._optimizer.step()
        self.step += 1
        self.tokens += train.batch
        return rewards.mean().item()

    def skip_steps(self, steps: int) -> None:
        self.idle_steps += steps
        self.step += steps

    def evaluate(self, values: Tensor | None = None, *, bytes_max: int | None = None) -> float:
        """Return the probability of a wrong answer, which serves as the held-out loss."""
        return 1 - expected_reward(self._weights(self._adapters if values is None else values))

    def peek(self, at: slice) -> Tensor:
        return self._adapters.detach()[at]

    def read(self, fragment: int | None = None) -> Tensor:
        return self._adapters.detach().clone()

    def add_change(self, change: Tensor, start: int = 0) -> None:
        self._adapters.detach()[start : start + len(change)].add_(change)

    def write(self, values: Tensor) -> None:
        self._adapters.detach().copy_(values)

    def save(self) -> bytes:
        return save({"adapters": self.read(), "counts": torch.tensor([self.step, self.tokens])})

    def snapshot(self) -> Snapshot:
        return [self.save()]

    def load(self, data: Data) -> None:
        saved = load(bytes(data))
        self.write(saved["adapters"])
        self.step, self.tokens = saved["counts"].tolist()
