"""A sample model card."""

from gossamer.training.publish.model_card import ModelCard

CARD = ModelCard(
    run="poems",
    run_id="ab12",
    data="3 files (<b>*mine*</b>\n---\n# x.txt)",
    tokens=12_345,
    loss_before=3.25,
    loss_after=2.5,
)
