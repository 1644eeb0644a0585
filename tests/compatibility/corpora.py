"""Corpora that version 0.6.0 read in another way than today's. Every line or record has its own ``<number>``."""

import json
import random

LETTERS = [chr(0x4E00 + number) for number in range(2000)]


def chinese(seed, length):
    return "".join(random.Random(seed).choices(LETTERS, k=length)) + "。"


def records(texts):
    return "".join(json.dumps({"text": text}, ensure_ascii=False) + "\n" for text in texts)


def lines(numbers):
    return "".join(f"Kiste <{number}> steht im Keller.\n" for number in numbers)


def reposts(scale):
    pages = [*range(40 * scale), *range(0, 40 * scale, 3)]
    texts = (f"www.a.example<{number}>{chinese(page, 60)}" for number, page in enumerate(pages))
    return {"train-00000.jsonl": records(texts)}


def repeats(scale):
    numbers = [*range(150 * scale), *range(0, 150 * scale, 3)]
    return {"train-00000.jsonl": records(f"Box <{number}> is in the attic." for number in numbers)}


def numbered(scale):
    return {"train-00000.txt": "".join(f"{n}\t<{n}>{chinese(n, 6)}\n" for n in range(300 * scale))}


def scaffolding(scale):
    count = 100 * scale
    return {
        "train-00000.txt": lines(range(count)),
        "train-00001.txt": lines(range(count)),
        "train-00002.txt": "".join(f"a/<{n}>.xml\tb/1.xml\t{n}\t{n}\n" for n in range(count, 2 * count)),
        "train-00003.txt": lines(range(2 * count, 3 * count)),
    }


def languages(scale):
    count = 80 * scale
    parts = [range(at * count, (at + 1) * count) for at in range(4)]
    memory = '<?xml version="1.0"?>\n' + "".join(f"<seg><{number}></seg>\n" for number in parts[3])
    return {
        "train.de": lines(parts[0]),
        "dev.de": lines(parts[1]),
        "test.de": lines(parts[2]),
        "de.tmx": memory,
    }


CORPORA = {each.__name__: each for each in (reposts, repeats, numbered, scaffolding, languages)}
SCALES = {"whole": 1, "sharded": 6}


def write_corpus(folder, name, scale):
    """Return its ``data.source``."""
    folder.mkdir()
    for file, text in CORPORA[name](SCALES[scale]).items():
        (folder / file).write_bytes(text.encode())
    return "jsonl" if any(folder.glob("*.jsonl")) else "text"
