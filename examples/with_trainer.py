"""The Trainer of transformers as a member of a swarm. A tiny GPT learns Python; nothing is downloaded.

    GOSSAMER_WAIT_FOR=2 python examples/with_trainer.py                           # start a run and print its invite
    GOSSAMER_HOME=second python examples/with_trainer.py 'gossamer:join/1/...'    # join it, here or on another machine

TRL's trainers take the same callback.
"""

import argparse
import inspect
import sys

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

from gossamer.transformers import SwarmCallback

CONTEXT, BATCH = 32, 32

text = inspect.getsource(argparse).encode()
rows = torch.tensor(list(text)).unfold(0, CONTEXT, CONTEXT)
examples = [{"input_ids": row, "labels": row} for row in rows]

set_seed(0)
config = GPT2Config(
    vocab_size=256, n_positions=CONTEXT, n_embd=32, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0
)
arguments = TrainingArguments(
    output_dir="tiny-gpt",
    num_train_epochs=1,
    per_device_train_batch_size=BATCH,
    learning_rate=1e-2,
    logging_steps=20,
    dataloader_pin_memory=False,
)
where = sys.argv[1] if len(sys.argv) > 1 else "tiny-gpt"
trainer = Trainer(
    GPT2LMHeadModel(config),
    arguments,
    train_dataset=[example for index, example in enumerate(examples) if index % 20],
    eval_dataset=examples[::20],
    callbacks=[SwarmCallback(where)],
)
trainer.train()
print(f"held-out loss: {trainer.evaluate()['eval_loss']:.3f}")
