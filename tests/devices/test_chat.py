"""Cached decoding on a device gives the logits that it gives on the CPU."""

import torch

from gossamer.training.chat.decoding import Decoder, with_weights


def test_decoding_with_weights_from_the_cpu(device, lora_run):
    trainers = [lora_run.trainer(name) for name in ("cpu", str(device))]
    layout = trainers[0].layout
    weights = layout.views(torch.randn(layout.total, generator=torch.Generator().manual_seed(0)) / 10)
    on_cpu, on_device = (Decoder(with_weights(trainer.task.model, weights)) for trainer in trainers)
    for tokens in ([5, 6, 7], [5, 6, 7, 8], [5, 6, 9, 9]):
        torch.testing.assert_close(
            on_device.next_logits(tokens), on_cpu.next_logits(tokens), atol=1e-3, rtol=0
        )
