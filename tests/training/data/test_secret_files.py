"""Secrets, and what git ignores, are not training data."""

import gzip
import json
import os
import random
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from gossamer.common.system.files import is_same_file
from gossamer.training.data.documents import DataError
from gossamer.training.data.files import git_listing
from gossamer.training.data.files.text_files import find_files
from gossamer.training.data.read_report import ReadReport


def key(form: serialization.PrivateFormat = serialization.PrivateFormat.PKCS8) -> str:
    made_up = Ed25519PrivateKey.from_private_bytes(bytes(32))
    return made_up.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption()).decode()


needs_git = pytest.mark.skipif(not shutil.which("git"), reason="needs git")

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
    "prod.env.txt": "HOST=db\n",
    "Chrome Passwords.csv": "site,secret\nbank,made-up\n",
    "terraform.tfstate": '{"version": 4}\n',
    "hf_token": "made-up-token\n",
    "aws": "[default]\naws_secret_access_key = made/up/key\n",
    "production": "# The database\nexport DB_PASSWORD='made-up'\n",
    "sheet.csv": "sep=;\rLogins;;\rURL;Username;Password\rhttps://bank.example;me;made-up\r",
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
    for name in [name for name in os.environ if name.startswith("GIT_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")
    return tmp_path / "user"


def write(folder: Path, files: dict[str, str], *texts: str) -> Path:
    for name, content in (files | dict.fromkeys(texts, "Some text.\n")).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content.encode())
    return folder


def git(folder: Path, *arguments: str) -> str:
    author = ["-c", "user.name=Ada", "-c", "user.email=ada@example.org"]
    return subprocess.run(
        ["git", *author, *arguments], cwd=folder, check=True, capture_output=True
    ).stdout.decode()


def found(folder: Path) -> tuple[set[str], str]:
    report = ReadReport()
    return {file.name for file in find_files(folder, None, report)}, "; ".join(report.sensitive_files())


def test_secrets_are_left_out_and_named_but_mentions_are_data(tmp_path: Path) -> None:
    write(tmp_path, SECRETS | DATA)
    (tmp_path / "from-powershell").write_text(key(), "utf-16")
    names, said = found(tmp_path)
    assert names == set(DATA)
    assert all(name in said for name in (*SECRETS, "from-powershell"))


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_size_and_compression_hide_no_secret(tmp_path: Path, pack: Callable[[bytes], bytes]) -> None:
    certificate = f"-----BEGIN CERTIFICATE-----\n{BODY}\n-----END CERTIFICATE-----\n"
    large = {name: (text + "\n") * (100_000 // len(text)) for name, text in (SECRETS | DATA).items()}
    large["chain.crt"] = certificate * 1000 + key()
    suffix = ".gz" if pack is gzip.compress else ""
    for name, text in large.items():
        (tmp_path / (Path(name).name + suffix)).write_bytes(pack(text.encode()))
    assert found(tmp_path)[0] == {name + suffix for name in DATA}


def test_a_secret_that_is_named_directly_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="private key") as refused:
        found(write(tmp_path, SECRETS) / "id_ed25519")
    assert "name" not in refused.value.fix


def test_trash_and_system_folders_are_left_out_unless_they_are_the_data(tmp_path: Path) -> None:
    bins = (
        "$RECYCLE.BIN",
        "$Recycle.Bin",
        "RECYCLER",
        "System Volume Information",
        ".Trashes",
        ".Trash-1000",
    )
    bins += ("lost+found", "__MACOSX", "#recycle", "@eaDir")
    deleted = [f"{number}/{name}/S-1-5/diary.txt" for number, name in enumerate(bins)]
    write(tmp_path, {}, "recycling/a.txt", "trash", "desktop.ini", *deleted)
    (tmp_path / "link").symlink_to(deleted[0])
    names, said = found(tmp_path)
    assert names == {"recycling/a.txt", "trash"}
    assert all(name in said for name in (*bins, "link"))
    assert found(tmp_path / "0" / bins[0])[0] == {"S-1-5/diary.txt"}


def test_a_drive_without_inode_numbers_is_read_whole(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path, {}, "a.txt", "books/b.txt", "news/c.txt")
    (tmp_path / "news" / "loop").symlink_to(tmp_path)
    real = os.stat

    def without_inode(*arguments: Any, **options: Any) -> os.stat_result:
        mode, _, *rest = status = real(*arguments, **options)
        return os.stat_result((mode, 0, *rest), {"st_mtime_ns": status.st_mtime_ns})

    monkeypatch.setattr(os, "stat", without_inode)
    assert found(tmp_path)[0] == {"a.txt", "books/b.txt", "news/c.txt"}
    assert is_same_file(tmp_path / "a.txt", tmp_path / "news/loop/a.txt")
    assert not is_same_file(tmp_path / "a.txt", tmp_path / "books/b.txt")


@needs_git
def test_rules_of_parents_nested_rules_and_negations(tmp_path: Path, user: Path) -> None:
    git(tmp_path, "init", "repo")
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


@pytest.mark.parametrize("has_git", [True, False])
def test_rules_ignore_in_any_case_but_admit_only_in_their_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_git: bool
) -> None:
    if not has_git:
        monkeypatch.setenv("PATH", "")
    rules = {".gitignore": "private/\n*.log\n!Kept.log\nday[[:digit:]].txt\n", ".git/info/exclude": "MINE\n"}
    write(
        tmp_path, rules, "a.txt", "Private/b.txt", "A.LOG", "one/Kept.log", "two/kept.log", "day1.txt", "mine"
    )
    names, said = found(tmp_path)
    assert names == {"a.txt", "one/Kept.log"}
    assert ("git is not installed" in said) == (not git_listing.has_git())


@needs_git
def test_what_git_does_not_list_for_other_reasons_is_not_called_ignored(tmp_path: Path) -> None:
    write(tmp_path, {}, "far/b.txt", "repo/a.txt", "repo/cafe\u0301/c.txt", "repo/inner/d.txt")
    git(tmp_path, "init", "repo")
    git(tmp_path, "init", "repo/inner")
    (tmp_path / "repo/empty/too").mkdir(parents=True)
    (tmp_path / "repo/more").symlink_to("../far")
    names, said = found(tmp_path / "repo")
    assert names == {"a.txt", "cafe\u0301/c.txt", "inner/d.txt", "more/b.txt"}
    assert "ignores" not in said


@needs_git
def test_a_git_that_cannot_answer_stops_the_reading(tmp_path: Path, user: Path) -> None:
    git(tmp_path, "init", "repo")
    write(user, {".gitconfig": "[core\n"})
    with pytest.raises(DataError, match="git cannot say") as refused:
        found(write(tmp_path / "repo", {}, "a.txt"))
    assert ".gitconfig" in refused.value.why


@needs_git
def test_a_repository_cannot_make_git_run_a_program(tmp_path: Path) -> None:
    git(write(tmp_path, {}, "a.txt"), "init")
    git(tmp_path, "add", "a.txt")
    git(tmp_path, "config", "core.fsmonitor", "echo > ran")
    assert found(tmp_path)[0] == {"a.txt"}
    assert not (tmp_path / "ran").exists()


FOLDERS = ("", "a/", "B/", "a/a/", "a/b/", "B/A/", "a/b/a/")
NAMES = {folder + name for folder in FOLDERS for name in ("c", "C.log", "d1.log")}


def random_rules(rng: random.Random, count: int) -> str:
    words = (
        "a",
        "A",
        "b",
        "B",
        "c",
        "*",
        "**",
        "a**",
        "*.log",
        "*.LOG",
        "[a-c]",
        "?.log",
        "d[[:digit:]].log",
    )

    def rule() -> str:
        parts = rng.choices(words, k=rng.choice((1, 1, 2, 3)))
        return rng.choice(("", "", "", "!", "/", "!/")) + "/".join(parts) + rng.choice(("", "", "/"))

    return "".join(rule() + "\n" for _ in range(rng.randint(0, count)))


def listed_by_git(folder: Path, ignores_case: bool) -> set[str]:
    setting = f"core.ignoreCase={ignores_case}"
    return set(git(folder, "-c", setting, "ls-files", "-z", "-o", "--exclude-standard").split("\0"))


@needs_git
@pytest.mark.parametrize("checkout", ["repo", "worktree"])
def test_everything_that_git_ignores_is_left_out(tmp_path: Path, user: Path, checkout: str) -> None:
    rng, top = random.Random(checkout), tmp_path / checkout
    git(tmp_path, "init", "repo")
    git(tmp_path / "repo", "commit", "--allow-empty", "-m", "First")
    git(tmp_path / "repo", "worktree", "add", "../worktree")
    write(
        user, {".gitconfig": "[include]\npath = ~/more\n", "more": "[core]\nexcludesFile = ~/rules # mine\n"}
    )
    write(top, {}, "z", *NAMES)
    ignored = kept = 0
    for _ in range(100):
        rules = {f"{folder}.gitignore": random_rules(rng, 2) for folder in FOLDERS[:3]}
        write(top, rules | {".gitignore": rules[".gitignore"] + "!/z\n"})
        write(tmp_path, {"repo/.git/info/exclude": random_rules(rng, 2), "user/rules": random_rules(rng, 2)})
        below = rng.choice(FOLDERS[:3])
        names = {name.removeprefix(below) for name in NAMES if name.startswith(below)}
        exact, folded = (listed_by_git(top / below, each) & names for each in (False, True))
        read = found(top / below)[0] - {"z"}
        if below and not exact & folded:  # A folder that the user names is not ignored as a whole.
            continue
        assert read <= exact & folded, rules
        ignored, kept = ignored + len(names - exact), kept + len(read)
    assert min(ignored, kept) > 200


@needs_git
def test_no_more_is_left_out_than_git_ignores(tmp_path: Path) -> None:
    rng = random.Random(0)
    git(write(tmp_path, {}, "z", *map(str.lower, NAMES)), "init")
    for _ in range(50):
        rules = {f"{folder.lower()}.gitignore": random_rules(rng, 3).lower() for folder in FOLDERS[:3]}
        rules = {name: text.replace("a**", "a*") for name, text in rules.items()}
        write(tmp_path, rules | {".gitignore": rules[".gitignore"] + "!/z\n"})
        assert found(tmp_path)[0] == listed_by_git(tmp_path, False) - {"", *rules}, rules
