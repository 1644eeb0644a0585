"""What a member has to bring for each ``data.source``."""

WANTED = {
    "text": "plain text files, such as .txt, .md or source code",
    "jsonl": "conversations, questions with answers, or texts, as records in .jsonl, .csv or .parquet files",
}
