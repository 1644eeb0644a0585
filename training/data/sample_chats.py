"""Sample conversations for a first fine-tune: sailors ask the keeper of an imaginary lighthouse for advice.

No answer occurs twice. A model has to take the name, the cargo and the port from the question, and choose the advice
that suits the trouble. The wording varies at random, so even a perfect model has a held-out loss above zero.
"""

import random
from collections.abc import Sequence
from itertools import product

FIRST_QUESTION = "I am Ada, taking pianos to Lisbon. We are lost in fog."
"""Its name, its cargo and its port are not in the data."""

_NAMES = (
    "Alice Amir Anna Ben Carlos Chen Clara Dan Elena Emma Eric Felix Grace Hannah Hugo Ian Iris Ivan Jack Julia"
    " Karl Kim Laura Leo Lucy Maria Max Maya Nina Noah Omar Oscar Paul Raj Rosa Ruth Sam Sara Tom Zoe"
)
_PORTS = (
    "Athens Baltimore Barcelona Belfast Boston Bristol Cardiff Copenhagen Cork Dover Dubai Dublin Glasgow Halifax"
    " Hamburg Havana Helsinki Istanbul Jakarta Liverpool London Manila Melbourne Miami Montreal Mumbai Naples Osaka"
    " Oslo Perth Seattle Shanghai Stockholm Sydney Venice"
)
_CARGOES = (
    "apples,bicycles,books,bricks,candles,carpets,cheese,clocks,coal,coconuts,coffee,copper,fresh eggs,goats,honey,"
    "lemons,maps,olive oil,pumpkins,rice,salt,silk,tea,teapots,timber,tulips,umbrellas,violins,wheat,wool"
)
_TROUBLES = (
    (("We are lost in fog.", "The fog is thick."), ("Follow my lamp", "Ring your bell")),
    (("A storm is coming.", "We are caught in a storm."), ("Shelter behind Gull Rock", "Lower your sails")),
    (("We have a leak.", "Our boat is leaking."), ("Start the pumps", "Patch the hole")),
    (("Pirates are chasing us.", "I can see pirates."), ("Hide in my cove", "Put out your lights")),
    (("The crew is hungry.", "We have no food."), ("Stop for my fish pie", "Cast your nets")),
    (("There is ice ahead.", "We are close to the ice."), ("Steer to the south", "Post a lookout")),
)
"""The ways to describe each trouble, and the advice for it."""
_QUESTIONS = (
    "I am {name}, taking {cargo} to {port}. {trouble}",
    "{trouble} This is {name}, bound for {port} with {cargo}.",
    "My name is {name}, and I carry {cargo} to {port}. {trouble}",
    "Help! {trouble} I am {name}, with {cargo} for {port}.",
)
_ANSWERS = (
    "Ahoy, {name}! {advice}, and your {cargo} will reach {port} by {time}.",
    "Ahoy, {name}! {advice}, and you will bring your {cargo} to {port} by {time}.",
)
_TIMES = ("dawn", "noon", "dusk", "midnight")


def sample_chats() -> list[list[dict[str, str]]]:
    """Return the conversations as lists of messages. They are the same on every machine, so members divide them."""
    rng = random.Random(0)  # Only its method ``random`` is stable across Python versions.
    voyages = sorted(product(_NAMES.split(), _PORTS.split()), key=lambda _: rng.random())
    return [_chat(name, port, rng) for name, port in voyages]


def _chat(name: str, port: str, rng: random.Random) -> list[dict[str, str]]:
    def pick(options: Sequence[str]) -> str:
        return options[int(rng.random() * len(options))]

    trouble, advice = map(pick, _TROUBLES[int(rng.random() * len(_TROUBLES))])
    voyage = {"name": name, "port": port, "cargo": pick(_CARGOES.split(","))}
    return [
        {"role": "user", "content": pick(_QUESTIONS).format(trouble=trouble, **voyage)},
        {"role": "assistant", "content": pick(_ANSWERS).format(advice=advice, time=pick(_TIMES), **voyage)},
    ]
