"""Cached decoding on a device gives the logits that it gives on the CPU."""

import torch

from gossamer.node.model.chat_request import Chat, Message
from gossamer.node.model.requests import AdvanceAnswer, BeginAnswer
from gossamer.node.model.service import ModelService
from gossamer.training.chat.decoding import Decoder, with_weights
from tests.devices.runs import make_run
from tests.devices.stand_in import NAME
from tests.training.chat.generating import logits_after


def test_decoding_with_weights_from_the_cpu(device, lora_run):
    trainers = [lora_run.trainer(name) for name in ("cpu", str(device))]
    layout = trainers[0].layout
    weights = layout.views(torch.randn(layout.total, generator=torch.Generator().manual_seed(0)) / 10)
    on_cpu, on_device = (Decoder(with_weights(trainer.task.model, weights)) for trainer in trainers)
    for tokens in ([5, 6, 7], [5, 6, 7, 8], [5, 6, 9, 9]):
        torch.testing.assert_close(
            logits_after(on_device, tokens), logits_after(on_cpu, tokens), atol=1e-3, rtol=0
        )


def test_an_answer_with_all_weights_trained_leaves_the_device_to_the_step(stand_in, tmp_path):
    trainer = make_run(tmp_path, lora="").trainer(NAME)
    service = ModelService(trainer.spec, trainer.scorer, "a")
    weights = trainer.layout.views(trainer.read())
    begin = BeginAnswer(1, Chat(messages=(Message(role="user", content="file 1"),), max_tokens=1), "live")
    assert not service.needs_training_thread(begin)
    with stand_in.with_free_memory(0):
        service.answer(begin, weights)
        assert service.answer(AdvanceAnswer(1), {}).reply is not None
    assert trainer.run_slice(1).steps == 1
