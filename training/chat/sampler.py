"""Chooses the next token of all rows on the model's device, with the logits processors of transformers.

Shape suffixes: B rows, V vocabulary, C candidates, T tokens.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from typing import Any

import torch
from numpy.typing import NDArray
from torch import Tensor

from gossamer.training.chat.decoding import Decoder, Tokens
from gossamer.training.chat.sampling import Sampling
from gossamer.training.data.batches.windows import on_device
from gossamer.training.models.definition.pretrained_config import unusable
from gossamer.training.models.huggingface import OTHER_MODEL, first_line, libraries

SPARE_CANDIDATES = 128
"""Filters sort only this many tokens more than ``top_k`` keeps. They cover ties, and the 100 that ``top_h`` reads."""
_SAME_FOR_ALL_ROWS = {"repetition_penalty", "suppress_tokens", "no_repeat_ngram_size", "bad_words_ids"}
"""The usual rules, which do not depend on where a row's answer begins."""

type Targets = Callable[[Tensor, Tensor], Tensor]
"""Maps the model's plain logits (B, V) and random numbers (B, 1) to what is stored about each row's next token."""


class Sampler:
    def __init__(
        self, decoder: Decoder, sampling: Sampling, seed: int, targets: Targets | None = None
    ) -> None:
        self._sampling, self._device, self._targets = sampling, decoder.device, targets
        self._generator = torch.Generator().manual_seed(seed)
        self._rules_after = cache(partial(_rules_after, decoder, sampling))
        filters = {"do_sample": True, "top_k": sampling.top_k, **sampling.filters}
        has_filters = sampling.temperature and (sampling.top_k or sampling.filters)
        self._filters = _processors(decoder, filters) if has_filters else []

    @torch.inference_mode()
    def choose(self, logits_BV: Tensor, tokens_BT: Tokens, starts: Sequence[int]) -> NDArray[Any]:
        """Return each row's token, or -1 if its logits are not finite, followed by its targets."""
        points_B2 = torch.rand(len(logits_BV), 2 if self._targets else 1, generator=self._generator)
        points_B2 = on_device(points_B2.numpy(), self._device)
        scores_BC, candidates_BC = self.scores(logits_BV, tokens_BT, starts)
        chosen_B1 = scores_BC.argmax(1, keepdim=True)
        if self._sampling.temperature:
            drawn_B1 = drawn(scores_BC, points_B2[:, :1])  # Rounding may hit a token that is left out.
            chosen_B1 = drawn_B1.where(scores_BC.gather(1, drawn_B1) > -math.inf, chosen_B1)
        if candidates_BC is not None:
            chosen_B1 = candidates_BC.gather(1, chosen_B1)
        chosen_B1 = chosen_B1.masked_fill(~logits_BV.amax(1, keepdim=True).isfinite(), -1)
        targets = [self._targets(logits_BV, points_B2[:, 1:])] if self._targets else []
        return torch.cat([chosen_B1, *targets], 1).cpu().numpy()

    def scores(
        self, logits_BV: Tensor, tokens_BT: Tokens, starts: Sequence[int]
    ) -> tuple[Tensor, Tensor | None]:
        """Return the processed logits, and their tokens unless they are all. Answers begin at ``starts``."""
        scores, sampling, candidates_BC = logits_BV, self._sampling, None
        if sampling.rules:
            if sampling.rules.keys() <= _SAME_FOR_ALL_ROWS:
                prompts: list[tuple[int, ...]] = [()]
            else:
                prompts = [tuple(row[:start].tolist()) for row, start in zip(tokens_BT, starts, strict=True)]
            parts = (each.chunk(len(prompts)) for each in (on_device(tokens_BT, self._device), scores))
            rules = (self._rules_after(each, scores.shape[1]) for each in prompts)
            try:
                scores = torch.cat([each(*part) for each, *part in zip(rules, *parts, strict=True)])
            except (ValueError, OverflowError) as error:
                raise unusable("the generation config", first_line(error), fix=OTHER_MODEL) from error
        if sampling.temperature:
            if 0 < sampling.top_k < scores.shape[1] - SPARE_CANDIDATES:
                scores, candidates_BC = scores.topk(sampling.top_k + SPARE_CANDIDATES)
            scores = scores / max(sampling.temperature, 1e-6)
        for each in self._filters:
            scores = each(None, scores)
        return scores, candidates_BC


def drawn(logits_BV: Tensor, points_B1: Tensor) -> Tensor:
    sums_BV = logits_BV.softmax(1).cumsum(1)
    return torch.searchsorted(sums_BV, points_B1 * sums_BV[:, -1:]).clamp(max=sums_BV.shape[1] - 1)


def _rules_after(decoder: Decoder, sampling: Sampling, prompt: tuple[int, ...], vocabulary: int) -> Any:
    rules, ends = dict(sampling.rules), [each for each in sampling.ends if each < vocabulary]
    if "min_new_tokens" in rules:
        rules["min_length"] = 0
    rules["max_length"] = len(prompt) + (sampling.tokens_max(len(prompt)) or 1 << 30)
    rules["_eos_token_tensor"] = torch.tensor(ends, dtype=torch.long, device=decoder.device)
    prompt_1T = torch.tensor([prompt], dtype=torch.long, device=decoder.device)
    return _processors(decoder, rules, input_ids_seq_length=max(1, len(prompt)), encoder_input_ids=prompt_1T)


def _processors(decoder: Decoder, settings: Mapping[str, Any], **prompt: Any) -> Any:
    config = libraries()[0].GenerationConfig()
    vars(config).update(settings)
    return decoder.model._get_logits_processor(config, device=decoder.device, **prompt)
