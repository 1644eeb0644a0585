"""The conditions of a measurement, and the names that select them."""

import re
from dataclasses import dataclass

from msgspec.structs import replace

from gossamer.training.spec.defaults import fine_tuning_run, for_strangers
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.run_spec import RunSpec

STEPS = 20_000
"""More than any case takes, so that the run does not end."""
SMALL_VALUES, LARGE_VALUES = 1_200_000, 41_943_040

WORDS = {
    "small": "1.2M trained values (0.3 MB a merge) and steps of 0.5 s; the default",
    "large": "42M trained values (11 MB a merge) and steps of 2 s",
    "stepN": "steps of N s",
    "private": "the spec without --public",
    "upN": "uplinks of N Mbit/s instead of 20",
    "downN": "downlinks of N Mbit/s instead of 100",
    "uneven": "uplinks evenly spaced on a log scale from 2 to 100 Mbit/s",
    "far": "one-way latencies of 20 to 150 ms instead of 30",
    "churnN": "members stay for N minutes on average. Kills and power cuts alternate; a new machine replaces each",
    "arriveN": "the founder starts alone, and the others join during the N s after its first merge",
    "blockedN": "N% of the pairs have no path at all",
    "limitedN": "N% of the pairs use a public relay, at 128 KiB per circuit",
    "relayedN": "N% of the pairs are relayed by a member with direct connections to both",
    "seedN": "the seed instead of 0",
}


@dataclass(frozen=True, slots=True)
class Case:
    """See ``WORDS``."""

    name: str
    """The name without its duration."""
    members: int
    seconds: int
    small: bool = False
    large: bool = False
    step: int = 0
    private: bool = False
    up: int = 20
    down: int = 100
    uneven: bool = False
    far: bool = False
    churn: int = 0
    arrive: int = 0
    blocked: int = 0
    limited: int = 0
    relayed: int = 0
    seed: int = 0

    @classmethod
    def parse(cls, text: str) -> Case:
        """Parse ``MEMBERS-WORD-...-SECONDSs``. Raises ValueError."""
        if not (match := re.fullmatch(r"(([1-9]\d*)((?:-[a-z]+\d*)*))-([1-9]\d*)s", text)):
            raise ValueError(f"{text!r} is not of the form MEMBERS-WORD-...-SECONDSs")
        name, members, words, seconds = match.groups()
        case = cls(name, int(members), int(seconds), **dict(map(_parse_word, words.split("-")[1:])))
        if not (case.up and case.down):
            raise ValueError(f"{text}: links need a bandwidth above 0")
        if sum(map(case.pairs, (case.blocked, case.limited, case.relayed))) > case.pairs_without_founder:
            raise ValueError(f"{text}: too many indirect pairs, since the founder's are all direct")
        return case

    def pairs(self, percent: int) -> int:
        return round(percent / 100 * self.members * (self.members - 1) / 2)

    @property
    def pairs_without_founder(self) -> int:
        return (self.members - 1) * (self.members - 2) // 2

    @property
    def values(self) -> int:
        return LARGE_VALUES if self.large else SMALL_VALUES

    @property
    def step_s(self) -> float:
        return self.step or (2.0 if self.large else 0.5)

    def spec(self) -> RunSpec:
        """Return the spec that ``gossamer train new --lora`` writes on a machine with a GPU."""
        model = HuggingFaceSpec(name="some/model", context=512, lora=LoraSpec())
        spec = fine_tuning_run("crowd", model=model, source="jsonl", parameters=10**8, accelerated=True)
        spec = replace(spec, train=replace(spec.train, steps=STEPS))
        return spec if self.private else for_strangers(spec)


def _parse_word(word: str) -> tuple[str, int]:
    key = word.rstrip("0123456789")
    if (key if key == word else f"{key}N") not in WORDS:
        raise ValueError(f"unknown word {word!r}; the words are {', '.join(WORDS)}")
    return key, key == word or int(word.removeprefix(key))
