import pytest

from gossamer.training.tokens.tokenization import ModelEncoder

_END_OF_TURN = {}


@pytest.fixture(autouse=True)
def cached_end_of_turn(monkeypatch):
    """Find the stop tokens of each tokenizer and template only once. That takes a second, for starting a process."""
    find = ModelEncoder.end_of_turn

    def cached(encoder):
        if encoder.digest not in _END_OF_TURN:
            _END_OF_TURN[encoder.digest] = find(encoder)
        return _END_OF_TURN[encoder.digest]

    monkeypatch.setattr(ModelEncoder, "end_of_turn", cached)
