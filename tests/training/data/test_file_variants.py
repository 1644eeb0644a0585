"""An Alpaca file, a ShareGPT file and a spreadsheet give the same tokens however they are saved, or say why not."""

import csv
import io
import json

import pytest

from gossamer.node.planning.data_files import inspect_data
from gossamer.training.data.documents import ChatMessage, Conversation, DataError
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.tokens.dataset import TokenData
from tests.training.both_readers import read_both_ways
from tests.training.data_files import ByteEncoder

PAIRS = [
    (f'Wo ist Kiste {number}, "die große"?', f"Im Café; früh\nam Fluß – {number}.") for number in range(12)
]
EXPECTED = tuple(Conversation((ChatMessage("user", q), ChatMessage("assistant", a))) for q, a in PAIRS)


def alpaca(case=str):
    records = [{case("instruction"): q, case("input"): "", case("output"): a} for q, a in PAIRS]
    return json.dumps(records, ensure_ascii=False, indent=2)


def sharegpt(case=str):
    def record(pair):
        turns = zip(("human", "gpt"), pair, strict=True)
        return {
            case("conversations"): [{case("from"): case(who), case("value"): text} for who, text in turns]
        }

    return "".join(json.dumps(record(pair), ensure_ascii=False) + "\n" for pair in PAIRS)


def sheet(case=str, rows=PAIRS, **dialect):
    text = io.StringIO()
    csv.writer(text, lineterminator="\n", **dialect).writerows([(case("question"), case("answer")), *rows])
    return text.getvalue()


FILES = {"alpaca.json": alpaca, "sharegpt.jsonl": sharegpt, "sheet.csv": sheet}


def tokens_of(path):
    read_both_ways(path)
    data = TokenData.prepare("jsonl", DataLocation(path), ByteEncoder(), held_out_bytes=4096)
    (batch,) = data.batches(part=None, context=64, batch=100, seed=b"").once()
    return batch.tokens.tolist(), batch.targets.tolist(), data.held_out_digest


@pytest.fixture(scope="module")
def expected_tokens(tmp_path_factory):
    file = tmp_path_factory.mktemp("data") / "messages.jsonl"
    records = ({"messages": [message.as_dict() for message in item.messages]} for item in EXPECTED)
    file.write_text("\n".join(map(json.dumps, records)))
    return tokens_of(file)


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize(
    ("encoding", "newline", "case"),
    [
        ("utf-8", "\n", str),
        ("utf-8", "\r", str.upper),
        ("utf-8-sig", "\r\n", str.title),
        ("utf-16", "\r\n", str),
        ("utf-8", "\r\n", " {} ".format),
    ],
)
def test_encoding_line_ends_and_case_do_not_matter(tmp_path, expected_tokens, name, encoding, newline, case):
    file = tmp_path / case(name).strip()
    file.write_text(FILES[name](case), encoding, newline=newline)
    assert tokens_of(file) == expected_tokens


@pytest.mark.parametrize(
    ("text", "remark"),
    [
        *((sheet(delimiter=delimiter), "") for delimiter in ";\t|"),
        (sheet(quoting=csv.QUOTE_ALL), ""),
        (sheet(quoting=csv.QUOTE_ALL).replace('","', '", "'), ""),
        (sheet(rows=[(*pair, "") for pair in PAIRS]) + ",,\n\n", ""),
        ("sep=;\n" + sheet(delimiter=";"), "above the header: a.csv line 1"),
        ("Our questions, 2026\n\nBy: Ann,\n" + sheet(), "above the header: a.csv line 1, a.csv line 3"),
        (sheet(rows=PAIRS[:5]) + sheet(rows=PAIRS[5:]), "repeats the header: a.csv line 12"),
        (sheet() + "12 rows\n", "1 empty example (a.csv line 26)"),
    ],
)
def test_separators_and_title_rows_do_not_matter(tmp_path, expected_tokens, text, remark):
    (file := tmp_path / "a.csv").write_text(text, "utf-8")
    assert tokens_of(file) == expected_tokens
    description = inspect_data(file).description
    assert description.endswith(remark or file.name)


@pytest.mark.parametrize(
    ("name", "content", "cause", "fix"),
    [
        ("a.json", f"```json\n{alpaca()}\n```".encode(), "it begins with ```json", "repair"),
        ("a.csv", sheet().partition("\n")[2].encode(), "no header with known column names", "--columns"),
        ("a.csv", ("Title\n" * 10 + sheet()).encode(), "in its first 10 lines", "--columns"),
        ("a.csv", sheet(rows=[("Почему?", "Потому что.")] * 9).encode("cp1251"), "line 2 is not", "iconv"),
        ("a.jsonl", b'{"Frage": "a", "Antwort": "b"}', "the keys Frage, Antwort", "--columns"),
    ],
)
def test_unreadable_variant_names_the_cause(tmp_path, name, content, cause, fix):
    (tmp_path / name).write_bytes(content)
    with pytest.raises(DataError, match=cause) as caught:
        inspect_data(tmp_path / name)
    assert fix in caught.value.fix


@pytest.mark.parametrize(("text", "suffix"), [(sheet(delimiter="\t"), ".csv"), (alpaca(), ".jsonl")])
def test_records_saved_as_a_text_file_are_refused(tmp_path, expected_tokens, text, suffix):
    (file := tmp_path / "a.txt").write_text(text, "utf-16")
    with pytest.raises(DataError, match=r"a\.txt holds conversations") as caught:
        inspect_data(file)
    assert suffix in caught.value.fix
    assert tokens_of(file.rename(file.with_suffix(suffix))) == expected_tokens
