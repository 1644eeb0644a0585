"""Separates the text decoder of a multimodal model from its vision and audio towers.

Training data is text, so a tower never receives a gradient. Towers are exported unchanged.
"""

from typing import Any

from torch import nn

TRAINED_BY_DEFAULT = frozenset({"fuyu", "gemma3", "gemma3n", "got_ocr2", "moss_transcribe_diarize"})
"""Model types whose towers are among the trained parameters unless the run spec sets ``model.towers``.

The planner freezes them. A spec without that key stands for the whole model, which fixes the layout of its weights.
"""

TOWER_NAMES = ("audio_tower", "vision_model", "vision_tower", "visual")


def is_multimodal(model: Any) -> bool:
    return model.config.get_text_config() is not model.config


def trainable_modules(model: Any, *, freeze_towers: bool) -> set[nn.Module]:
    """Return the modules that a run may train or adapt."""
    if not is_multimodal(model) or (model.config.model_type in TRAINED_BY_DEFAULT and not freeze_towers):
        return set(model.modules())
    decoder = set(model.get_decoder().modules())
    # Llama 3.2 Vision has decoder layers that attend to images, and skips them for text.
    skipped = {module for layer in decoder if hasattr(layer, "cross_attn") for module in layer.modules()}
    return (decoder - skipped) | {model.get_output_embeddings()}


def unused_parameters(model: Any) -> set[nn.Parameter]:
    """Return those of the towers. Projectors do not count, because some models also run them on text."""
    used = {
        each
        for module in trainable_modules(model, freeze_towers=True)
        for each in module.parameters(recurse=False)
    }
    towers = (module for path, module in model.named_modules() if path.rpartition(".")[2] in TOWER_NAMES)
    return {each for tower in towers for each in tower.parameters()} - used


def freeze_untrained(model: Any, *, freeze_towers: bool) -> None:
    """Freeze the parameters outside ``trainable_modules``."""
    trainable = trainable_modules(model, freeze_towers=freeze_towers)
    for module in model.modules():
        if module not in trainable:
            for parameter in module.parameters(recurse=False):
                parameter.requires_grad_(False)


def decoder_layers_path(model: Any) -> str | None:
    """Return the path of the text decoder's largest list of modules. The model may be a built-in one."""
    has_towers = hasattr(model, "get_decoder") and is_multimodal(model)
    decoder = set((model.get_decoder() if has_towers else model).modules())
    sizes = {
        path: sum(parameter.numel() for parameter in module.parameters())
        for path, module in model.named_modules()
        if isinstance(module, nn.ModuleList) and module in decoder
    }
    return max(sizes, key=lambda path: sizes[path], default=None)


def decoder_layers(model: nn.Module) -> list[nn.Module]:
    path = decoder_layers_path(model)
    return [] if path is None else list(model.get_submodule(path).children())
