"""The result of planning: a run spec and the facts behind it, as plain data that can pass between processes."""

from dataclasses import dataclass, field, replace
from pathlib import Path

from gossamer.node.estimates.cards import CardGroup
from gossamer.node.estimates.member_needs import MemberNeeds
from gossamer.node.estimates.traffic import Traffic
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.context import ContextPlan
from gossamer.node.planning.length import Length
from gossamer.node.planning.model_sizes import FasterModel
from gossamer.node.planning.step_size import Sizing
from gossamer.node.planning.teaching.added_text import AddedText
from gossamer.node.planning.teaching.facts import TeachingFacts
from gossamer.node.planning.text_checks import PlanWarning
from gossamer.training.data.corpus_check import CorpusFacts
from gossamer.training.devices.unused_gpu import UnusedGpu
from gossamer.training.spec.defaults import for_strangers
from gossamer.training.spec.run_spec import RunSpec


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelFacts:
    name: str | None
    """The name on the hub; None for a local folder."""
    revision: str | None
    folder: Path | None
    """What the founder passes as ``--base``; None for a whole model on the hub."""
    parameters: int
    """Including those of the adapters."""
    trained: int
    memory: str
    """How the run fits on this machine, or why it does not. It need not, because it may be meant for others."""
    gguf_obstacle: str | None
    """Why the result cannot be exported as GGUF."""
    unused_gpu: UnusedGpu | None
    """A GPU that would have changed the plan if it worked."""
    needs: MemberNeeds | None
    """None in one-byte mode."""
    is_demanding: bool
    """True for pretraining and teaching, and if all weights were asked for. The plan then states the ``needs``."""
    shape: str | None = None
    """Describes the architecture that was chosen for ``--size``."""


@dataclass(frozen=True, slots=True)
class DataFacts:
    source: str
    description: str
    corpus: CorpusFacts | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class PrivacyFacts:
    """How the founder would train with differential privacy. Other members derive their own values."""

    records: int
    delta: float
    noise: float
    spent_before: float
    """The epsilon that earlier runs have spent on the records."""


@dataclass(frozen=True, slots=True)
class RunPlan:
    length: Length
    data: DataFacts | None = None
    context: ContextPlan | None = None
    model: ModelFacts | None = None
    sizing: Sizing | None = None
    traffic: Traffic | None = None
    faster: FasterModel | None = None
    """A suggestion for a run from scratch that would take very long."""
    teaching: TeachingFacts | None = None
    added: AddedText | None = None
    """Set if a continued run shares a text that has parts of the earlier run's."""
    privacy: PrivacyFacts | None = None
    crowd: list[CardGroup] = field(default_factory=list)
    warnings: list[PlanWarning] = field(default_factory=list)

    @property
    def spec(self) -> RunSpec:
        return self.length.spec

    @property
    def crowd_duration_s(self) -> float | None:
        steps_s = [each.step_s for each in self.crowd for _ in range(each.count) if each.step_s]
        return self.length.duration_with(steps_s) if steps_s else None

    def with_spec(self, spec: RunSpec, config: NodeConfig, *, public: bool) -> RunPlan:
        """Return the plan with its final ``spec``, and with the traffic that follows from it."""
        model = self.model
        traffic = Traffic.of(
            for_strangers(spec) if public else spec,
            model.trained if model else spec.model.parameters,
            self.length.duration_s,
            config,
            parameters=model.parameters if model else 0,
        )
        return replace(self, length=replace(self.length, spec=spec), traffic=traffic)
