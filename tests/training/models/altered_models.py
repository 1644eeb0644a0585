"""Models whose weights are altered without training."""

from pathlib import Path

import torch

from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.templates.chat_templates import ChatTemplate
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.spec.run_spec import parse_run_spec
from tests.training.tiny_models import TUNED

LORA = "[model.lora]\nrank = 4\n"


def tuned(base: Path, section: str = "", device: str = "cpu") -> tuple[TunedModel, dict[str, torch.Tensor]]:
    """Return a model whose trained parameters have random changes, and these parameters."""
    spec, template = parse_run_spec(TUNED + section), ChatTemplate.of({}, end=None)
    task = TunedModel(spec, Pretrained.read(base), template, device=torch.device(device), folder=base)
    weights = {name: each.data for name, each in task.model.named_parameters() if each.requires_grad}
    for name, weight in weights.items():
        weights[name] = weight + 0.1 * torch.randn_like(weight)
        task.model.get_parameter(name).data = weights[name]
    return task, weights


START, END = 300, 301
TOKENS = torch.tensor([[START, 64, 65, END, 7, 8]])


def forget_end(model):
    """Give the end of turn the same rows as the 18 unused tokens after it."""
    for layer in (model.get_input_embeddings(), model.get_output_embeddings()):
        layer.weight[END:] = layer.weight[END].clone()
