"""Logs at startup how a Hugging Face model is trained, where a user might expect otherwise."""

import importlib.metadata

import structlog

from gossamer.node.model.requests import ModelFacts
from gossamer.training.models.definition.extras import TRANSFORMERS, is_newer
from gossamer.training.tokens.special_tokens import token_list

log = structlog.get_logger()


def log_model_notes(facts: ModelFacts, *, is_one_byte: bool = False) -> None:
    if facts.unit == "token" and is_newer(
        version := importlib.metadata.version("transformers"), TRANSFORMERS
    ):
        log.info(
            f"transformers {version} is newer than the versions that Gossamer was tested with", brief=True
        )
    if facts.is_multimodal:
        log.info("only the text decoder of this multimodal model learns", brief=True)
    if facts.has_frozen_experts:
        log.info("the routed experts of this model have no adapters, and stay frozen", brief=True)
    if facts.trained_tokens:
        log.info(f"the embeddings of {token_list(facts.trained_tokens)} are trained along with the adapters")
    if facts.unlearnable_tokens:
        log.warning(
            f"this run cannot learn {token_list(facts.unlearnable_tokens)}, so answers may lack them or never end",
            why="the base model was never trained on these tokens, and their embeddings are frozen",
            fix="start from a model that knows them, such as an instruct model    or, write the run without --one-byte"
            if is_one_byte
            else "list them as model.lora.train_tokens in a new run    or, for those of the chat template, build on"
            " this run: gossamer train continue more.toml --data PATH",
        )
    if not facts.packs_documents:
        log.info(
            "each document gets its own sequence, because this model does not keep packed documents apart"
        )
