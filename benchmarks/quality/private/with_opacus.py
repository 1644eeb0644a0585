"""The rival: Opacus on one machine that holds all records, with the same model, optimizer and schedule."""

import time
import warnings
from collections.abc import Sequence
from typing import Any

import opacus
import peft
import torch
import transformers
from torch.nn import functional as F

from benchmarks.quality.private.job import CONTEXT, model_folder, trainer_of
from benchmarks.quality.private.swarm import Trained
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.inner.optimizers import rate_in_run
from gossamer.training.inner.trainer import _rate_factors
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import AdamWSpec


def train_with_opacus(spec: RunSpec, texts: Sequence[str], held_out: Sequence[str], seed: int) -> Trained:
    """A Gossamer trainer supplies only the initial adapters, the scale of the rate and the evaluation."""
    assert spec.privacy
    assert spec.lora
    adam = spec.optimizer
    assert isinstance(adam, AdamWSpec)
    torch.manual_seed(seed)
    ours = trainer_of(spec, texts, held_out, seed=seed)
    assert ours.privacy is not None
    model: Any = transformers.AutoModelForCausalLM.from_pretrained(model_folder(), dtype=torch.float32)
    config = peft.LoraConfig(r=spec.lora.rank, lora_alpha=spec.lora.alpha, target_modules="all-linear")
    peft.inject_adapter_in_model(config, model)
    model.load_state_dict(ours.layout.views(ours.read()), strict=False)
    trained = [model.get_parameter(span.name) for span in ours.layout.spans]
    tokenizer = transformers.AutoTokenizer.from_pretrained(model_folder())
    rows = [
        torch.tensor([*ids, tokenizer.eos_token_id][:CONTEXT]) for ids in tokenizer(list(texts))["input_ids"]
    ]
    records: Any = torch.nn.utils.rnn.pad_sequence(rows, batch_first=True, padding_value=IGNORE_INDEX)
    loader = torch.utils.data.DataLoader(records, batch_size=spec.train.batch)
    warnings.simplefilter("ignore")
    noise = opacus.accountants.utils.get_noise_multiplier(
        target_epsilon=spec.privacy.epsilon,
        target_delta=ours.privacy.delta,
        sample_rate=1 / len(loader),
        steps=spec.train.steps,
        accountant="prv",
    )
    model, optimizer, loader = opacus.PrivacyEngine().make_private(
        module=model.train(),
        optimizer=torch.optim.Adam(trained, betas=(adam.beta1, adam.beta2)),
        data_loader=loader,
        noise_multiplier=noise,
        max_grad_norm=spec.privacy.clip_norm,
        loss_reduction="sum",
    )
    factor, began_s = _rate_factors(spec, ours.task, ours.layout).adamw, time.process_time()
    batches = (batch for _ in range(spec.train.steps) for batch in loader)
    for step, batch in zip(range(spec.train.steps), batches, strict=False):
        batch = batch[:, : int((batch != IGNORE_INDEX).sum(1).max())]
        logits = model(batch[:, :-1].clamp(min=0), use_cache=False).logits
        F.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten(), reduction="sum").backward()
        optimizer.param_groups[0]["lr"] = factor * rate_in_run(adam, spec.train.steps, step, ours.stage)
        optimizer.step()
        optimizer.zero_grad()
    step_s = (time.process_time() - began_s) / spec.train.steps
    return Trained(ours.evaluate(torch.cat([each.detach().flatten() for each in trained])), step_s)
