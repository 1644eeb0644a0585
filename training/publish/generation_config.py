"""The generation config of an export, which must stop at the token that training taught as the end of a turn.

A base model often has a chat template but stops only at its end-of-text token. Fine-tuned on conversations, it
would then continue past the end of its answer.
"""

from gossamer.training.chat.sampling import as_ids, generation_settings
from gossamer.training.models.definition.pretrained_config import as_json
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.tokens.tokenization import ModelEncoder


def stop_tokens(pretrained: Pretrained, encoder: ModelEncoder, *, chats: bool) -> list[int]:
    """Return the ids that end generation: those that training taught, then the base model's own."""
    taught = encoder.end_of_turn() if chats else encoder.end_of_text()
    return list(dict.fromkeys([*taught, *as_ids(generation_settings(pretrained).get("eos_token_id"))]))


def generation_config(pretrained: Pretrained, stops: list[int]) -> str:
    """Return the text of a generation config that stops at ``stops``."""
    settings = generation_settings(pretrained)
    if set(stops) != set(as_ids(settings.get("eos_token_id"))):
        settings["eos_token_id"] = stops
    return as_json(settings)
