"""Answers ``sample`` when no node holds the model. A stopped run gives the text that its node would."""

import time
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

from gossamer.common.out_of_memory import explain_out_of_memory
from gossamer.node.base.base import build_builtin_model
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.model.answering import cannot_generate
from gossamer.node.model.chat_models import LoadedModel, load_last_result, load_named
from gossamer.node.model.chat_request import Sample
from gossamer.node.model.choosing import choose_trained
from gossamer.node.model.last_result import stored_initial_weights
from gossamer.node.model.stored_weights import stored_weights
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.runs.trained_data import read_trained_data
from gossamer.p2p.identity.keys import Identity
from gossamer.training.chat.continuation import Continuer
from gossamer.training.chat.decoding import Decoder, with_weights
from gossamer.training.layout import ParameterLayout
from gossamer.training.spec.models import GptSpec, HuggingFaceSpec


def sample_named(name: str, base: Path | None, config: NodeConfig, request: Sample) -> dict[str, Any]:
    """Raises GossamerError."""
    with closing(load_named(name, base, config, must_chat=False)) as model:
        return _sample(model, request, model.format.context(None), 0, chats=model.format.knows_conversations)


async def sample_stored(home: Home, run: PastRun, config: NodeConfig, request: Sample) -> dict[str, Any]:
    """The caller must hold the home's lock. Raises GossamerError."""
    spec, stored = run.spec, await StoredRun.open(home, run)
    if isinstance(spec.model, HuggingFaceSpec):
        chats = (await read_trained_data(stored.disk)).is_chat_run(spec)
        with closing(await load_last_result(home, run, request.which, config, must_chat=False)) as loaded:
            return _sample(loaded, request, spec.model.context, spec.seed, chats=chats)
    if not isinstance(spec.model, GptSpec):
        raise cannot_generate()
    layout = ParameterLayout.of(model := build_builtin_model(spec), spec.exchange.fragments)
    if (which := request.which) == "base":
        weights = await stored_initial_weights(
            home, run, None, layout, Identity.load(home.identity_file).peer
        )
    else:
        which, (values, _) = await choose_trained(
            which, stored.chosen_best, partial(stored_weights, stored, layout)
        )
        weights = layout.views(values)
    continuer = Continuer(Decoder(with_weights(model, weights)), None, spec.model.context, spec.seed)
    began_s, text = (
        time.process_time(),
        continuer.text_after(request.prompt, request.count, request.temperature),
    )
    return {"text": text, "cpu_s": time.process_time() - began_s, "question": None, "which": which}


def _sample(model: LoadedModel, request: Sample, context: int, seed: int, *, chats: bool) -> dict[str, Any]:
    began_s, question = time.process_time(), request.question(chats=chats)
    if question is None:
        continuer = Continuer(model.decoder, model.format, context, seed)
        with explain_out_of_memory("running the model", remedy="ask for less text: --count 100"):
            text = continuer.text_after(request.prompt, request.count, request.temperature)
    else:
        answer = model.answer(request.as_chat(question, seed), lambda _: None).text
        text = answer.encode()[: request.count].decode(errors="ignore")
    return {"text": text, "cpu_s": time.process_time() - began_s, "question": question, "which": model.which}
