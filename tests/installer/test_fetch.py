"""What the install scripts fetch, and with which settings. git stands in for dulwich."""

import json
import subprocess
import tomllib
from pathlib import Path

import pytest

from gossamer.installer import fetch, scripts

FOLDER = Path(fetch.__file__).parent


def git(*arguments: object, folder: Path | None = None) -> tuple[bool, str]:
    command = ["git", "-c", "user.name=A", "-c", "user.email=a@example.org", *map(str, arguments)]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    return not done.returncode, (done.stdout + done.stderr).strip()


def write(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


@pytest.fixture
def installs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Return a function that says whether a tag is installed over the second commit of release 0.10.0."""
    repository, environment, installed = tmp_path / "repository", tmp_path / "versions" / "a", []
    write(repository / fetch.INSTALLER, "")
    git("init", folder=repository)
    for tag, release in (("a", "0.9.0"), ("b", "0.10.0"), ("c", "0.10.0"), ("d", "0.10.0"), ("e", "0.11.0")):
        write(repository / "node/version.py", f'VERSION = "{release}"  # {tag}')
        for words in (("add", "."), ("commit", "-m", tag), ("tag", tag)):
            git(*words, folder=repository)
    write(environment / "lib/python3.14/site-packages/gossamer/node/version.py", 'VERSION = "0.10.0"')
    write(environment / "source.json", json.dumps({"version": git("rev-parse", "c", folder=repository)[1]}))
    monkeypatch.setattr(fetch, "working_version", lambda _: environment)
    monkeypatch.setattr(fetch.Fetcher, "git", staticmethod(git))
    monkeypatch.setattr(fetch.Fetcher, "install", lambda *_: installed.append(True))

    def run(tag: str, *options: str) -> bool:
        installed.clear()
        fetch.main([str(tmp_path), str(repository), f"--version={tag}", *options])
        return bool(installed)

    return run


def test_nothing_goes_back_unless_asked_to(installs) -> None:
    assert [tag for tag in "abcde" if installs(tag)] == ["c", "d", "e"]
    assert installs("a", "--any")


def test_a_failed_download_is_told_from_a_wrong_version(installs, monkeypatch) -> None:
    with pytest.raises(SystemExit, match="has no version x"):
        installs("x")
    monkeypatch.setattr(fetch.Fetcher, "git", lambda *_, **__: (True, "Connection refused"))
    with pytest.raises(SystemExit, match="could not be fetched: Connection refused"):
        installs("e")


def test_a_version_is_installed_with_the_python_that_it_names(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("UV", "echo")
    fetcher, calls = fetch.Fetcher(tmp_path, tmp_path), []
    write(fetcher.copy / fetch.INSTALLER, (FOLDER / "install.py").read_text().replace("==3.14.*", "==3.99.*"))
    monkeypatch.setattr(fetcher, "uv", lambda *words: calls.append(words))
    assert (fetcher.install("source"), calls[0][-1]) == (0, "3.99")


def test_only_the_user_s_network_settings_apply(tmp_path, monkeypatch) -> None:
    kept = 'system-certs = true\nindex = [{url = "https://é.example/", default = true}]\n[pip]\nindex-url = "a"\n'
    write(tmp_path / "user.toml", f'offline = true\nrequired-version = "==0.1"\n{kept}python = "3.11"')
    network = dict.fromkeys(
        ("UV_DEFAULT_INDEX", "UV_PYTHON_INSTALL_MIRROR", "HTTPS_PROXY", "SSL_CERT_FILE"), "a"
    )
    others = dict.fromkeys(
        ("UV_PYTHON", "UV_TORCH_BACKEND", "UV_CACHE_DIR", "PYTHONPATH", "VIRTUAL_ENV"), "b"
    )
    for name, value in (network | others | {"UV_CONFIG_FILE": str(tmp_path / "user.toml")}).items():
        monkeypatch.setenv(name, value)
    environment = fetch.own_environment(tmp_path, tmp_path / "own.toml")
    assert (network.items() <= environment.items(), others.items() & environment.items()) == (True, set())
    assert tomllib.loads(Path(environment["UV_CONFIG_FILE"]).read_text("utf-8")) == tomllib.loads(kept)


@pytest.mark.parametrize("name", ["install.sh", "install.ps1"])
def test_the_scripts_carry_the_present_copy(name: str) -> None:
    text = (FOLDER / name).read_text()
    assert (FOLDER / "fetch.py").read_text() in text, "run: python -m scripts.reference"
    assert scripts.with_fetch(text) == text
