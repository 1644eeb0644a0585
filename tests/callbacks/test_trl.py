"""The callback in TRL's GRPOTrainer, with a fake swarm. tests/process/guides/test_trainers.py uses a real one."""

import pytest
import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import TrainerCallback
from trl import GRPOConfig, GRPOTrainer

from gossamer.transformers import SwarmCallback
from tests.callbacks.tiny_chat import QUESTIONS, save_model

GROUP = 4


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Train on six prompts, and return the trainer and the prompts of each group that it has rewarded."""
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_TELEMETRY", True)
    model = save_model(tmp_path)

    def train(*callbacks, **settings):
        groups = []

        def alternating(prompts, **_):
            groups.extend(prompts[start : start + GROUP] for start in range(0, len(prompts), GROUP))
            return [float(index % 2) for index in range(len(prompts))]

        config = GRPOConfig(
            str(tmp_path),
            per_device_train_batch_size=2 * GROUP,
            num_generations=GROUP,
            num_train_epochs=1,
            max_completion_length=1,
            logging_steps=1,
            save_strategy="no",
            use_cpu=True,
            bf16=False,
            disable_tqdm=True,
            **settings,
        )
        trainer = GRPOTrainer(
            model,
            reward_funcs=alternating,
            args=config,
            train_dataset=Dataset.from_dict({"prompt": QUESTIONS[:6]}),
            peft_config=LoraConfig(target_modules="all-linear", task_type="CAUSAL_LM"),
            callbacks=[SwarmCallback("run"), *callbacks],
        )
        trainer.train()
        return trainer, groups

    return train


@pytest.mark.parametrize("shuffles", [False, True])
def test_members_reward_whole_groups_in_different_orders(swarm, train, warnings, shuffles):
    swarm.peers, orders = ["other"], []
    for swarm.seed in (1, 2):
        _, groups = train(shuffle_dataset=shuffles, num_iterations=2)
        assert sorted(groups) == [[prompt] * GROUP for prompt in QUESTIONS[:6]]
        orders.append(groups)
    assert orders[0] != orders[1]
    assert not warnings


def test_members_that_divide_the_epoch_keep_the_steps_of_a_generation_together(swarm, train):
    swarm.peers, swarm.others, groups = ["other"], [1.0], []
    for swarm.place in (0, 1):
        groups += train(num_iterations=2)[1]
    assert sorted(groups) == [[prompt] * GROUP for prompt in QUESTIONS[:6]]


def test_member_that_joins_between_two_generations_rewards_whole_groups(swarm, train):
    swarm.first_step = 1
    trainer, groups = train(shuffle_dataset=False, num_iterations=2)
    assert trainer.state.global_step == 6
    assert {len(set(group)) for group in groups} == {1}


def test_reused_rollouts_are_weighted_by_the_policy_before_a_merge(swarm, train):
    class Merge(TrainerCallback):
        def on_optimizer_step(self, args, state, control, model, **_):
            for parameter in model.parameters():
                if parameter.requires_grad and state.global_step == 0:
                    parameter.data += torch.randn_like(parameter)

    trainer, _ = train(Merge(), num_iterations=2, learning_rate=0.0, epsilon=1e-3, max_steps=4)
    clipped = [entry["clip_ratio/region_mean"] > 0 for entry in trainer.state.log_history[:4]]
    assert clipped == [False, True, False, False]
