"""What the plan for teaching a pretrained model says about its text."""

from dataclasses import dataclass

from gossamer.node.planning.data_files import DataSummary
from gossamer.node.planning.teaching.other_models import OtherModel
from gossamer.node.planning.teaching.token_counts import TokenCounts
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.tuning.learned_template import has_learned_template
from gossamer.training.spec.run_spec import RunSpec


@dataclass(frozen=True, slots=True, kw_only=True)
class TeachingFacts:
    bytes_per_token: float
    row_share: float
    """The share of the text's tokens that ``model.lora.train_rows`` covers."""
    chats: bool
    """True if the base model seems to chat. Only its weights could show that for certain."""
    better_models: tuple[OtherModel, ...] = ()
    mixes_text: bool = False
    """True if a further source of plain text is trained."""
    mixes_chats: bool = False


def teaching_facts(
    spec: RunSpec, pretrained: Pretrained, counts: TokenCounts, mixed: tuple[DataSummary, ...] = ()
) -> TeachingFacts:
    """``mixed`` describes the further sources of ``spec``."""
    are_texts = [
        data.is_plain_text for data, each in zip(mixed, spec.mixed_sources, strict=False) if each.share
    ]
    return TeachingFacts(
        bytes_per_token=counts.bytes_per_token,
        row_share=counts.share_of(spec.lora.row_ids if spec.lora else ()),
        chats=has_learned_template(pretrained, None),
        mixes_text=any(are_texts),
        mixes_chats=not all(are_texts),
    )
