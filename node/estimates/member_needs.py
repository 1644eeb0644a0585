"""What a run asks of a member's machine, for the founder's plan, a swarm's preview and a first join. No torch."""

from dataclasses import dataclass

from gossamer.common.formatting import format_bytes, format_decimal_bytes
from gossamer.node.estimates.storage_needs import disk_needed
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.traffic_count import LIMITS
from gossamer.training.replay import budget
from gossamer.training.spec.run_spec import RunSpec

FP32_BYTES = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class Footprint:
    """The size of a model in training. Memory is in bytes, and 0 if it is unused or unknown."""

    trained: int
    extra_state: int = 0
    """The number of values of optimizer state beyond AdamW's."""
    gpu_memory: int = 0
    ram: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberNeeds:
    """Estimates in bytes."""

    gpu_memory: int
    """0 for a run on CPUs."""
    ram: int
    disk: int
    download: int
    """What a new home fetches before it trains."""

    @classmethod
    def of(cls, spec: RunSpec, footprint: Footprint, base_bytes: int, *, trains: bool = True) -> MemberNeeds:
        """``base_bytes`` is the size of the base model's weight files."""
        weights = FP32_BYTES * footprint.trained
        files = drawn = 0
        if trains:
            data = sum(source.size_bytes for source, _ in spec.shared_sources if not source.streamed)
            files = base_bytes + data + (weights if spec.start else 0)
            # A continued run inherits its base, which its own seed may not reproduce.
            if spec.is_from_scratch and not spec.start:
                drawn = base_bytes
        return cls(
            gpu_memory=footprint.gpu_memory,
            ram=footprint.ram,
            disk=files
            + trains * budget.disk_bytes(spec)
            + disk_needed(footprint.trained, footprint.extra_state),
            download=files - drawn + (2 * weights if spec.stores_momentum else weights),
        )

    def __str__(self) -> str:
        resources = resources_text(self.gpu_memory, self.ram, self.disk)
        return f"{resources}; joining downloads {format_bytes(self.download)}"


def resources_text(gpu_memory: int | None, ram: int | None, disk: int) -> str:
    sizes = {"GPU memory": gpu_memory, "RAM": ram}
    memory = ", ".join(f"{format_bytes(size)} of {name}" for name, size in sizes.items() if size)
    return f"about {memory}{' and ' if memory else ''}{format_bytes(disk)} of disk"


def traffic_limit_text(config: NodeConfig) -> str:
    chosen = [
        f"{format_decimal_bytes(size)} {limit.verb} a {limit.period}"
        for limit in LIMITS
        if (size := getattr(config, limit.setting))
    ]
    if chosen:
        return f"your settings allow {', and '.join(chosen)}"
    return "none of your own; to set one, add traffic_bytes_per_month_max to config.toml"
