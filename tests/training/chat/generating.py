"""Short ways to run the generator."""

import numpy as np

from gossamer.node.model.chat_request import Sample
from gossamer.node.model.requests import WriteSample
from gossamer.node.model.service import ModelService
from gossamer.training.chat.lockstep import Lockstep, until
from gossamer.training.inner.document_losses import HeldOutScorer


def logits_after(decoder, tokens):
    return decoder.next_logits(np.array([tokens]))[0].cpu()


def continuation(spec, task, weights, prompt, count, temperature):
    """Return what ``gossamer sample --raw`` gets from a node."""
    service = ModelService(spec, HeldOutScorer(task), "")
    request = Sample(prompt=prompt, count=count, temperature=temperature, raw=True)
    return service.answer(WriteSample(request), weights)["text"]


def answers(decoder, prompts, sampling, tokenizer=None, length_max=60):
    """Return the tokens that are written after each of the ``prompts``, in one batch."""
    texts = Lockstep(decoder, [until(each, sampling, tokenizer) for each in prompts], sampling, seed=0)
    list(texts.passes(length_max))
    return [each.whole[each.start :] for each in texts.writings]
