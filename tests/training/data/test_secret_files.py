"""Secrets, and what git ignores, are not training data."""

import json
import os
import random
import shutil
import subprocess
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from gossamer.training.data.documents import DataError
from gossamer.training.data.files.text_files import find_files
from gossamer.training.data.read_report import ReadReport


def key(form: serialization.PrivateFormat = serialization.PrivateFormat.PKCS8) -> str:
    made_up = Ed25519PrivateKey.from_private_bytes(bytes(32))
    return made_up.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption()).decode()


BEGIN, BODY, END = key().splitlines()
SECRETS = {
    "id_ed25519": key(serialization.PrivateFormat.OpenSSH),
    "server.pem": "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n" + key(),
    "old.txt": f"{BEGIN}\r\nProc-Type: 4,ENCRYPTED\r\nDEK-Info: AES-128-CBC,00\r\n\r\n{BODY}\r\n{END}",
    "backup.asc": key().replace("PRIVATE KEY", "PGP PRIVATE KEY BLOCK"),
    "account.json": json.dumps({"type": "service_account", "private_key": key()}),
    "deploy.py": f'KEY = (\n    "{BEGIN}\\n"\n    "{BODY}\\n"\n    "{END}"\n)\n',
    "login.ppk": f"PuTTY-User-Key-File-3: ssh-ed25519\nPrivate-Lines: 1\n{BODY}\n",
    "age.txt": "AGE-SECRET-KEY-1" + "Q" * 58,
    "prod.env": "HOST=db\n",
    "config/secrets.yaml": "db: made-up\n",
    "passwords.txt": "bank: made-up\nmail: made-up-too\n",
    "hf_token": "made-up-token\n",
    "aws": "[default]\naws_secret_access_key = made/up/key\n",
    "production": "# The database\nexport DB_PASSWORD='made-up'\n",
    "export.csv": "name,url,username,password\nbank,https://bank.example,me,made-up\n",
}
DATA = {
    "guide.md": f"A key looks like this:\n\n{BEGIN}\n{BODY[:30]}...\n{END}\n\nSet password=hunter22 to log in.\n",
    "parser.py": f'START = "{BEGIN}"\nSTOP = "{END}"\n',
    "secrets.py": "def password():\n    return input()\n",
    "settings.py": 'PASSWORD = os.environ["PASSWORD"]\n',
    "prod.env.example": "DB_PASSWORD=your-password\nAPI_KEY=\n",
    "secrets.txt": "She had kept the secret for many years, and told it to nobody.\n",
    "id_ed25519.pub": f"ssh-ed25519 {BODY}\n",
    "chats.jsonl": json.dumps({"text": key()}) + "\n",
    "quiz.csv": "question,answer\nWhat is a password?,A secret.\n",
}


@pytest.fixture(autouse=True)
def user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in ("HOME", "USERPROFILE", "XDG_CONFIG_HOME"):
        monkeypatch.setenv(name, str(tmp_path / "user"))
    return tmp_path / "user"


def write(folder: Path, files: dict[str, str], *texts: str) -> Path:
    for name, content in (files | dict.fromkeys(texts, "Some text.\n")).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content.encode())
    return folder


def found(folder: Path) -> tuple[set[str], str]:
    report = ReadReport()
    return {file.name for file in find_files(folder, None, report)}, "; ".join(report.sensitive_files())


def test_secrets_are_left_out_and_named_but_mentions_are_data(tmp_path: Path) -> None:
    write(tmp_path, SECRETS | DATA)
    (tmp_path / "from-powershell").write_text(key(), "utf-16")
    names, said = found(tmp_path)
    assert names == set(DATA)
    assert all(name in said for name in (*SECRETS, "from-powershell"))


def test_a_secret_that_is_named_directly_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="private key"):
        found(write(tmp_path, SECRETS) / "id_ed25519")


def test_rules_of_parents_nested_rules_and_negations(tmp_path: Path, user: Path) -> None:
    write(user, {".gitconfig": "[core]\n\texcludesFile = ~/rules\n", "rules": "*.bak\n"})
    rules = {
        ".gitignore": "*.txt\n",
        "repo/.git/info/exclude": "mine\n",
        "repo/.gitignore": "*.log\n/docs/draft.txt\nbuild/\n",
        "repo/docs/a/.gitignore": "\ufeff!kept.log\r\nnotes.txt\r\n",
    }
    kept = {"a/kept.log", "a/draft.txt", "notes.txt", "a/build"}
    ignored = ("a/other.log", "kept.log", "draft.txt", "a/notes.txt", "build/x.txt", "mine", "x.bak")
    names, said = found(write(write(tmp_path, rules) / "repo" / "docs", {}, *kept, *ignored))
    assert names == kept
    assert "7 paths that git ignores" in said
    assert "build/" in said


@pytest.mark.parametrize(
    "rules",
    [
        {".gitignore": "data/\n*.txt\n"},
        {".gitignore": "data/*\n!data/README.md\n"},
        {".gitignore": "/data/**\n"},
        {".gitignore": "*.txt\n*.md\n"},
        {"data/.gitignore": "*\n!.gitignore\n"},
    ],
)
def test_a_named_folder_is_read_even_if_git_ignores_all_of_it(tmp_path: Path, rules: dict[str, str]) -> None:
    write(tmp_path, rules | {".git/HEAD": "", "data/sub/.gitignore": "own\n", "data/key": key()})
    folder = write(tmp_path / "data", {}, "a.txt", "README.md", "sub/b.txt", "sub/own")
    assert found(folder)[0] == {"a.txt", "README.md", "sub/b.txt"}


def test_a_readme_does_not_lift_a_rule_for_one_file(tmp_path: Path) -> None:
    assert found(write(tmp_path, {".gitignore": "diary.txt"}, "README.md", "diary.txt"))[0] == {"README.md"}


def test_a_repository_around_a_home_has_no_say_in_it(tmp_path: Path) -> None:
    write(tmp_path, {".git/HEAD": "", ".gitignore": "*.txt", "home/identity.key": ""})
    assert found(write(tmp_path / "home/runs/data", {}, "0.txt", "1.jsonl"))[0] == {"0.txt", "1.jsonl"}


def test_links_are_named_if_they_leave_and_hide_no_secret(tmp_path: Path) -> None:
    write(
        tmp_path, {".env": "HOST=db\n", "data/.gitignore": "own/\n"}, "far/b.txt", "data/a.txt", "data/own/c"
    )
    links = {
        "more": "../far",
        "b.txt": "../far/b.txt",
        "near": "a.txt",
        "x": "../.env",
        "y": "own/c",
        "z": "own",
    }
    for name, target in links.items():
        (tmp_path / "data" / name).symlink_to(target)
    names, said = found(tmp_path / "data")
    assert names == {"a.txt", "b.txt", "near", "more/b.txt"}
    assert said.endswith("leave the folder: b.txt, more/")


def test_a_hub_snapshot_is_read_without_remarks(tmp_path: Path) -> None:
    cache = write(tmp_path / "datasets--a--b", {"snapshots/1/.gitignore": "a.txt\n"}, "blobs/0")
    for name in ("a.txt", "b.txt"):
        (cache / "snapshots" / "1" / name).symlink_to("../../blobs/0")
    assert found(cache / "snapshots" / "1") == ({"a.txt", "b.txt"}, "")


@pytest.mark.filterwarnings("ignore:Possible:FutureWarning")
def test_any_rules_can_be_read(tmp_path: Path) -> None:
    rng = random.Random(0)
    write(tmp_path, {}, "a/b.txt")
    for _ in range(300):
        (tmp_path / ".gitignore").write_bytes(bytes(rng.choices(b"ab*?[]^!-\\/ #\n\xff()", k=30)))
        assert found(tmp_path)[0] == {"a/b.txt"}


@pytest.mark.parametrize("encoding", ["utf-16", "cp1252"])
def test_rules_apply_in_other_encodings(tmp_path: Path, encoding: str) -> None:
    write(tmp_path, {}, "a.txt", "b.txt")
    (tmp_path / ".gitignore").write_text("# für mich\nb.txt\n", encoding)
    assert found(tmp_path)[0] == {"a.txt"}


def test_rules_that_would_be_lost_are_refused(tmp_path: Path) -> None:
    write(tmp_path, {}, "a.txt", "b.txt")
    (tmp_path / ".gitignore").write_text("b.txt\n", "utf-16-le")
    with pytest.raises(DataError, match="gitignore: line 1 has NUL") as caught:
        found(tmp_path)
    assert "iconv -f UTF-16LE" in caught.value.fix


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_random_rules_agree_with_git(tmp_path: Path) -> None:
    rng, repo = random.Random(0), tmp_path / "repo"
    folders = ("", "a/", "b/", "a/a/", "a/b/", "b/a/", "a/b/a/")
    write(repo, {}, "kept", *(folder + name for folder in folders for name in ("c", "c.log", "d.log")))
    git = ["git", "-C", str(repo)]
    environ = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    subprocess.run([*git, "init", "-q"], check=True, env=environ)

    def rule() -> str:
        parts = rng.choices(("a", "b", "c", "*", "**", "*.log", "[a-c]", "?.log"), k=rng.randint(1, 3))
        return rng.choice(("", "", "!", "/", "!/")) + "/".join(parts) + rng.choice(("", "", "/"))

    for _ in range(100):
        rules = {f"{folder}.gitignore": "\n".join(rule() for _ in range(3)) for folder in folders[:3]}
        rules[".gitignore"] += "\n!/kept"
        write(repo, rules)
        listed = subprocess.check_output(
            [*git, "ls-files", "-o", "--exclude-standard"], text=True, env=environ
        )
        assert found(repo)[0] == set(listed.split()) - set(rules), rules
