"""The programs of test_trainers.py. They are forked from one process that has imported this module and TRL."""

import contextlib
import gc
import io
import os
import runpy
import subprocess
import sys
import time
from pathlib import Path

import pytorch_lightning
import torch
from datasets import Dataset
from safetensors.torch import save_file
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments
from trl import DPOTrainer, GRPOTrainer, SFTConfig, SFTTrainer  # noqa: F401

import gossamer.lightning
import gossamer.transformers
from gossamer.cli.main import main
from gossamer.node.trainer.endpoint import REPORT_S
from gossamer.node.trainer.program_handle import STALLED_S
from tests.callbacks import tiny_chat
from tests.loop.watching import WAIT_S
from tests.preloaded.client import popen_through


def run(program, folder, settings, joined, server, *arguments):
    """Run the function named ``program``. Its callback waits at the barrier ``joined``, so that both start at step 0.

    Without a barrier, the members start when they are ready.
    A node comes from the fork server at the address ``server``, if there is one.
    """

    class Together(gossamer.transformers.SwarmCallback):
        def on_train_begin(self, *args, **objects):
            super().on_train_begin(*args, **objects)
            joined.wait(WAIT_S)

    if joined is not None:
        gossamer.transformers.SwarmCallback = Together
    if server:
        subprocess.Popen = popen_through(server)
    os.chdir(folder)
    os.environ.update({f"GOSSAMER_{name}": value for name, value in settings.items()})
    gc.freeze()  # A Trainer collects garbage several times.
    globals()[program](*arguments)


def example(where, path, *options):
    """Run an example, with a merge after the first step and the third. Save its logs and `gossamer status`."""

    class Merging(gossamer.transformers.SwarmCallback):
        def on_step_end(self, args, state, control, **objects):
            if state.global_step in (1, 3):
                self.swarm.merge()
            if state.global_step == 2:
                time.sleep(REPORT_S)  # The next step is then reported to the node.
            if state.global_step == 3:
                Path("status.txt").write_text(status_with_logged_values())
            super().on_step_end(args, state, control, **objects)

    gossamer.transformers.SwarmCallback = Merging
    sys.argv = [path, where, "--output_dir", "out", *options]
    runpy.run_path(path)["trainer"].save_state()


def status_with_logged_values():
    deadline_s = time.perf_counter() + WAIT_S
    while True:
        with contextlib.redirect_stdout(io.StringIO()) as output:
            main(["status"])
        if "\nlogged" in output.getvalue() or time.perf_counter() > deadline_s:
            return output.getvalue()
        time.sleep(0.1)


class Constant(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(8))

    def forward(self, labels):
        return {"loss": (self.weight - labels).square().mean()}


def trainer(where, steps, stops_early, has_stopped):
    """Approach a constant. One member takes the first evaluation for the best, and the other goes on without it."""

    class InTurn(TrainerCallback):
        def on_evaluate(self, args, state, control, **_):
            if control.should_training_stop:
                has_stopped.set()
            assert stops_early or has_stopped.wait(WAIT_S)

    data = [{"labels": torch.rand(8) + 10} for _ in range(8)]
    arguments = TrainingArguments(
        "out",
        max_steps=steps,
        learning_rate=0.1,
        eval_strategy="steps",
        eval_steps=2,
        save_steps=2,
        load_best_model_at_end=stops_early,
        greater_is_better=True,
        use_cpu=True,
    )
    stopping = [EarlyStoppingCallback()] if stops_early else []
    callbacks = [gossamer.transformers.SwarmCallback(where), *stopping, InTurn()]
    member = Trainer(Constant(), arguments, train_dataset=data, eval_dataset=data, callbacks=callbacks)
    member.train()
    member.save_model()
    member.save_state()


EPOCHS, VALIDATED_AFTER = 3, 40


class Course:
    """Counts a member's steps. The founder stops as for a long validation, during which the other member joins."""

    def __init__(self, is_founder, is_validating, has_joined):
        self._is_founder = is_founder
        self._is_validating = is_validating
        self._has_joined = has_joined
        self.steps = 0

    def data(self):
        count, target = (80, torch.zeros(8)) if self._is_founder else (4, torch.ones(8))
        return [{"labels": target + 10 * torch.eye(8)[0]} for _ in range(count)]

    def begin_step(self):
        self.steps += 1
        time.sleep(0.02)
        if not self._is_founder:
            self._has_joined.set()
        elif self.steps == VALIDATED_AFTER:
            time.sleep(STALLED_S)
            self._is_validating.set()
            assert self._has_joined.wait(WAIT_S)

    def save(self, weight):
        save_file({"weight": weight.detach(), "steps": torch.tensor(self.steps)}, "result.safetensors")


class Following(TrainerCallback):
    def __init__(self, course):
        self._course = course

    def on_step_begin(self, *_, **__):
        self._course.begin_step()


def epochs(where, library, *roles):
    programs = {"trainer": epochs_of_trainer, "lightning": epochs_of_lightning, "trl": epochs_of_trl}
    programs[library](where, Course(*roles))


def epochs_of_trainer(where, course):
    arguments = TrainingArguments(
        "out", num_train_epochs=EPOCHS, per_device_train_batch_size=1, learning_rate=0.05, use_cpu=True
    )
    model, callbacks = Constant(), [gossamer.transformers.SwarmCallback(where), Following(course)]
    Trainer(model, arguments, train_dataset=course.data(), callbacks=callbacks).train()
    course.save(model.weight)


def epochs_of_trl(where, course):
    arguments = SFTConfig(
        "out", num_train_epochs=EPOCHS, per_device_train_batch_size=1, use_cpu=True, bf16=False
    )
    data = Dataset.from_list([{"text": "1 2 3"} for _ in course.data()])
    callbacks = [gossamer.transformers.SwarmCallback(where), Following(course)]
    member = SFTTrainer(
        tiny_chat.save_model(Path("model")), arguments, train_dataset=data, callbacks=callbacks
    )
    member.train()
    course.save(member.model.model.norm.weight)


def epochs_of_lightning(where, course):
    model = Constant()

    class Module(pytorch_lightning.LightningModule):
        def training_step(self, batch, _):
            course.begin_step()
            return self.model(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.05)

    module = Module()
    module.model = model
    callbacks = [gossamer.lightning.SwarmCallback(where)]
    member = pytorch_lightning.Trainer(
        max_epochs=EPOCHS, accelerator="cpu", logger=False, callbacks=callbacks
    )
    member.fit(module, torch.utils.data.DataLoader(course.data()))
    course.save(model.weight)
