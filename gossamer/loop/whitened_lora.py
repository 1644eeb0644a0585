"""The optimizer of Gossamer's own LoRA runs, as a ``torch.optim.Optimizer``."""

import math
import statistics
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.adamw import adamw

from gossamer.training.inner.optimizers import EPSILON
from gossamer.training.inner.rate_rules import USUAL_MAGNITUDE, ModelScale, count_layers, rate_factors
from gossamer.training.inner.whitening import AdapterMatrix, Side, Whitener, apply_updates, side_of
from gossamer.training.spec.sections import WhitenedSpec

DEFAULTS = WhitenedSpec()
SAMPLED_ROWS = 64


class WhitenedLoRA(torch.optim.Optimizer):
    """Trains LoRA adapters with whitened gradients, and the model's other trainable parameters with AdamW.

    ```python
    model = peft.get_peft_model(base, peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear"))
    optimizer = gossamer.WhitenedLoRA(model)
    scheduler = transformers.get_linear_schedule_with_warmup(optimizer, 10, steps)
    ```

    It works with or without a `Swarm`. The default rates follow from the base model's weights, width and depth, and
    are peaks for a schedule that decays. The A matrices, the B matrices and the other parameters each have a parameter
    group, in this order, unless there are none. Groups that you add use AdamW.

    Args:
        model: A model whose adapters' matrices are named `lora_A` and `lora_B`, as in peft.
        lr: The learning rate of the B matrices. The other default rates change in proportion.
        a_lr: The learning rate of the A matrices.
        adamw_lr: The learning rate of the other parameters.
        momentum: The decay rate of the moving average of the whitened gradient.
        weight_decay: Decoupled weight decay, for all parameters.

    Raises:
        ValueError: If the model has no trainable adapters, if they are sharded as with FSDP, or if an argument is out
            of range.
    """

    def __init__(
        self,
        model: nn.Module,
        lr: float | None = None,
        *,
        a_lr: float | None = None,
        adamw_lr: float | None = None,
        momentum: float = 0.3,
        weight_decay: float = 0.0,
    ) -> None:
        if not all(0 <= (value or 0) < math.inf for value in (lr, a_lr, adamw_lr, weight_decay)):
            raise ValueError("learning rates and weight_decay must be finite and not negative")
        if not 0 <= momentum < 1:
            raise ValueError(f"momentum must be at least 0 and below 1, not {momentum}")
        trained = _trained_by_side(model)
        factors = rate_factors(_scale_of(model, trained["B"]), trains_a=bool(trained["A"]))
        base_rate = DEFAULTS.learning_rate if lr is None else lr / factors.b
        rates = {
            "A": base_rate * factors.a * DEFAULTS.a_rate_ratio if a_lr is None else a_lr,
            "B": base_rate * factors.b if lr is None else lr,
            None: base_rate * factors.adamw if adamw_lr is None else adamw_lr,
        }
        super().__init__(
            [
                {"params": list(named.values()), "side": side, "lr": rates[side]}
                for side, named in trained.items()
                if named
            ],
            {"side": None, "lr": rates[None], "momentum": momentum, "weight_decay": weight_decay},
        )
        self._whiteners: dict[tuple[int, torch.device], Whitener] = {}

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)
        self._whiteners = {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the state. That of the adapters stays in fp32, whatever their own dtype."""
        adapters = {key for group in state_dict["param_groups"] if group["side"] for key in group["params"]}
        others = {key: state for key, state in state_dict["state"].items() if key not in adapters}
        super().load_state_dict(state_dict | {"state": others})
        for group, saved in zip(self.param_groups, state_dict["param_groups"], strict=True):
            for parameter, key in zip(group["params"], saved["params"], strict=True):
                if key in adapters and key in state_dict["state"]:
                    self.state[parameter] = {
                        name: value.to(parameter.device, copy=True) if isinstance(value, Tensor) else value
                        for name, value in state_dict["state"][key].items()
                    }

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update the parameters that have gradients. An adapter's gradient that is not finite counts as zero."""
        with torch.enable_grad():
            loss = closure() if closure else None
        for index, group in enumerate(self.param_groups):
            by_device = defaultdict(list)
            for parameter in group["params"]:
                by_device[parameter.device].append(parameter)
            for device, parameters in by_device.items():
                with torch.no_grad(), torch.autocast(device.type, enabled=False):
                    if group["side"]:
                        self._whitened_step(index, parameters)
                    else:
                        self._adamw_step(group, [each for each in parameters if each.grad is not None])
        return loss

    def _whitened_step(self, index: int, parameters: list[Tensor]) -> None:
        used = [at for at, each in enumerate(parameters) if each.grad is not None]
        if not used:
            return
        group, whitener = self.param_groups[index], self._whitener_for(index, parameters)
        gradients = [torch.zeros_like(each) if each.grad is None else each.grad for each in parameters]
        updates = whitener.updates(gradients, group["momentum"])
        apply_updates(
            [parameters[at] for at in used],
            [updates[at] for at in used],
            float(group["lr"]),
            group["weight_decay"],
        )
        for parameter in parameters:
            self.state[parameter]["step"] = whitener.steps

    def _whitener_for(self, index: int, parameters: list[Tensor]) -> Whitener:
        """Return a whitener that shares memory with ``state``, which a program may have loaded, moved or cleared."""
        device, first = parameters[0].device, self.state[parameters[0]]
        whitener = self._whiteners.get((index, device))
        if whitener and first.get("momentum") is whitener.matrix_states[0]["momentum"]:
            return whitener
        matrices = [AdapterMatrix(self.param_groups[index]["side"], tuple(each.shape)) for each in parameters]
        whitener = self._whiteners[index, device] = Whitener(matrices, device)
        whitener.steps = int(first.get("step", 0))
        for parameter, views in zip(parameters, whitener.matrix_states, strict=True):
            state = self.state[parameter]
            for name in views.keys() & state.keys():
                views[name].copy_(state[name])
            state.update(views)
        return whitener

    def _adamw_step(self, group: dict[str, Any], parameters: list[Any]) -> None:
        states = [self.state[parameter] for parameter in parameters]
        for parameter, state in zip(parameters, states, strict=True):
            if not state:
                state["step"] = torch.zeros((), device="cpu")
                state["exp_avg"], state["exp_avg_sq"] = (
                    torch.zeros_like(parameter),
                    torch.zeros_like(parameter),
                )
        adamw(
            parameters,
            [parameter.grad for parameter in parameters],
            [state["exp_avg"] for state in states],
            [state["exp_avg_sq"] for state in states],
            [],
            [state["step"] for state in states],
            amsgrad=False,
            beta1=DEFAULTS.beta1,
            beta2=DEFAULTS.beta2,
            lr=group["lr"],
            weight_decay=group["weight_decay"],
            eps=EPSILON,
            maximize=False,
        )


def _trained_by_side(model: object) -> dict[Side | None, dict[str, Tensor]]:
    if not isinstance(model, nn.Module):
        raise TypeError("WhitenedLoRA finds the adapters by name: pass the model instead of its parameters")
    trained: dict[Side | None, dict[str, Tensor]] = {"A": {}, "B": {}, None: {}}
    for name, parameter in model.named_parameters():
        if parameter.requires_grad:
            trained[side_of(name, parameter.shape)][name] = parameter
    if not trained["B"]:
        raise ValueError(
            "the model has no trainable lora_B matrices: call peft.get_peft_model first, or use AdamW"
        )
    if any(hasattr(each, "device_mesh") for each in trained["B"].values()):
        raise ValueError("WhitenedLoRA needs whole matrices, but the adapters are sharded: use DDP, or AdamW")
    return trained


def _scale_of(model: nn.Module, b_matrices: dict[str, Tensor]) -> ModelScale:
    """Measure the adapted layers. Quantized weights are assumed to have the usual magnitude."""
    magnitudes, widths = [], []
    for name, b in b_matrices.items():
        layer = model.get_submodule(name[: name.lower().rindex("lora_b")].rstrip("."))
        widths.append(min(len(b), getattr(layer, "in_features", len(b))))
        weight = getattr(layer, "weight", None)
        is_plain = type(weight) is nn.Parameter and weight.is_floating_point() and weight.element_size() > 1
        if weight is not None and is_plain and not weight.is_meta:
            magnitudes.append(weight.detach()[:SAMPLED_ROWS].float().square().mean().sqrt().item())
    return ModelScale(
        statistics.median(magnitudes or [USUAL_MAGNITUDE]),
        statistics.median(widths),
        count_layers(b_matrices),
    )
