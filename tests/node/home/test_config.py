"""Node settings: precedence, units and error messages."""

import tomllib
from pathlib import Path

import pytest

from gossamer.common.formatting import format_bytes
from gossamer.node.home.config import (
    ConfigError,
    NodeConfig,
    default_config_text,
    setting_as_toml,
)
from gossamer.node.home.config_file import load_config


def test_flags_over_environment_over_file_over_default(tmp_path: Path) -> None:
    file = tmp_path / "config.toml"
    file.write_text('# mine\nthreads = 2\ndevice = "cpu"\ndisk_bytes_max = "3 GiB"\n')
    loaded = load_config(
        file,
        {"GOSSAMER_DEVICE": "mps", "GOSSAMER_PART": "2/4", "GOSSAMER_HOME": "/elsewhere", "HOME": "/root"},
        {"threads": 8, "log_file": None},
    )
    assert loaded.config.threads == 8
    assert loaded.config.device == "mps"
    assert loaded.config.part == (2, 4)
    assert loaded.config.disk_bytes_max == 3 << 30
    assert loaded.origins["threads"] == "--threads"
    assert loaded.origins["device"] == "GOSSAMER_DEVICE"
    assert loaded.origins["disk_bytes_max"] == f"{file}:4"
    assert loaded.origins["log_level"] == "default"


@pytest.mark.parametrize("address", ["127.0.0.1:9464", "[::1]:9464", "0.0.0.0:0"])
def test_settings_can_be_grouped_in_a_table(tmp_path: Path, address: str) -> None:
    file = tmp_path / "config.toml"
    file.write_text(f'threads = 2\n\n[metrics]\nlisten = "{address}"\n')
    loaded = load_config(file, {})
    assert loaded.config.metrics_listen == address
    assert loaded.origins["metrics_listen"] == f"{file}:3"


def test_lists_in_the_environment_are_separated_by_commas() -> None:
    loaded = load_config(Path("absent"), {"GOSSAMER_LISTEN": "/ip4/127.0.0.1/tcp/1, /ip6/::1/tcp/2"})
    assert loaded.config.listen == ("/ip4/127.0.0.1/tcp/1", "/ip6/::1/tcp/2")
    lists = load_config(
        Path("absent"), {"GOSSAMER_SWARMS": "https://example.org/a.jsonl,b.jsonl"}
    ).config.swarms
    assert lists == ("https://example.org/a.jsonl", "b.jsonl")


def test_kubernetes_service_variables_are_ignored() -> None:
    injected = {
        f"{service}_{name}": value
        for service in ("GOSSAMER", "GOSSAMER_NODE")
        for name, value in {
            "SERVICE_HOST": "10.0.0.7",
            "SERVICE_PORT": "4100",
            "SERVICE_PORT_P2P": "4100",
            "PORT": "tcp://10.0.0.7:4100",
            "PORT_4100_TCP": "tcp://10.0.0.7:4100",
            "PORT_4100_TCP_ADDR": "10.0.0.7",
        }.items()
    }
    loaded = load_config(Path("absent"), {**injected, "GOSSAMER_THREADS": "2"})
    assert loaded.config.threads == 2
    with pytest.raises(ConfigError, match="unknown setting 'port'"):
        load_config(Path("absent"), {"GOSSAMER_PORT": "4100"})


def test_unknown_key_error_names_line_and_closest_setting(tmp_path: Path) -> None:
    file = tmp_path / "config.toml"
    file.write_text("threads = 2\n\ndevise = 'cpu'\n")
    with pytest.raises(ConfigError, match=r"config\.toml:3: unknown setting 'devise'") as caught:
        load_config(file, {})
    assert "device" in caught.value.fix
    with pytest.raises(ConfigError, match="GOSSAMER_TREADS: unknown setting 'treads'"):
        load_config(tmp_path / "absent", {"GOSSAMER_TREADS": "1"})


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("threads = -1", "threads = -1"),
        ('part = "5/4"', "1 <= k <= n"),
        ('part = "all"', "2/4"),
        ('disk_bytes_max = "much"', "20 GiB"),
        ('disk_bytes_max = "1 MiB"', "at least 64 MiB"),
        ('log_level = "loud"', "log_level = 'loud'"),
        ("listen = []", "listen"),
        ('metrics_listen = "9464"', "127.0.0.1:9464"),
        ('metrics_listen = "localhost:9464"', "127.0.0.1:9464"),
        ('metrics_listen = "::1:9464"', "127.0.0.1:9464"),
        ('metrics_listen = "[127.0.0.1]:9464"', "127.0.0.1:9464"),
        ('metrics_listen = "127.0.0.1:94640"', "94640 is not a port"),
        ("[metrics]\nport = 9464", "unknown setting 'metrics_port'"),
        ("threads = ", "config.toml"),
        ("device = “cpu”", "line 1, column 10"),
    ],
)
def test_invalid_value_error_names_the_problem(tmp_path: Path, line: str, message: str) -> None:
    file = tmp_path / "config.toml"
    file.write_text(line + "\n")
    with pytest.raises(ConfigError) as caught:
        load_config(file, {})
    assert message in caught.value.what
    assert caught.value.why
    assert caught.value.fix


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\r\n", "\r"])
def test_byte_order_marks_and_line_endings_are_accepted(tmp_path: Path, encoding: str, line_end: str) -> None:
    file = tmp_path / "config.toml"
    file.write_bytes(f"# für mich{line_end}{line_end}name = 'Zoë'{line_end}".encode(encoding))
    loaded = load_config(file, {})
    assert loaded.config.name == "Zoë"
    assert loaded.origins["name"] == f"{file}:3"


def test_legacy_encoding_is_rejected_with_line_number(tmp_path: Path) -> None:
    file = tmp_path / "config.toml"
    file.write_bytes("threads = 1\nname = 'Zoë'\n".encode("cp1252"))
    with pytest.raises(ConfigError, match="line 2 is not UTF-8") as caught:
        load_config(file, {})
    assert "UTF-8" in caught.value.fix


def test_default_file_is_empty_and_documents_the_defaults(tmp_path: Path) -> None:
    text = default_config_text()
    assert tomllib.loads(text) == {}
    assert set(NodeConfig.__struct_fields__) == {
        line.split(" =")[0].removeprefix("# ") for line in text.splitlines() if " = " in line
    }
    file = tmp_path / "config.toml"
    examples = ("part", "data_path", "base_path", "log_file", "metrics_listen", "compile", "epsilon")
    lines = [line.removeprefix("# ") for line in text.splitlines() if " = " in line]
    file.write_text("\n".join(line for line in lines if not line.startswith(examples)))
    assert load_config(file, {}).config == NodeConfig()


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("advertise", 'the "best" swarm = ours\n'),
        ("data_path", Path("/srv/back\\slash")),
        ("swarms", ('a"b.jsonl', "c.jsonl")),
        ("part", (2, 4)),
        ("disk_bytes_max", 3 << 30),
        ("log_file", None),
    ],
)
def test_setting_round_trips_through_toml(tmp_path: Path, key: str, value: object) -> None:
    text = setting_as_toml(key, value)
    assert "\n" not in text
    file = tmp_path / "config.toml"
    file.write_text(f"{key} = {text}\n")
    assert getattr(load_config(file, {}).config, key) == value


def test_each_limit_accepts_its_own_period() -> None:
    environment = {
        "GOSSAMER_UPLOAD_BYTES_PER_S_MAX": "8 Mbit/s",
        "GOSSAMER_UPLOAD_BYTES_PER_DAY_MAX": "2 GB/day",
    }
    config = load_config(Path("absent"), environment).config
    assert (config.upload_bytes_per_s_max, config.upload_bytes_per_day_max) == (10**6, 2 * 10**9)
    with pytest.raises(ConfigError, match="not an amount per day"):
        load_config(Path("absent"), {"GOSSAMER_UPLOAD_BYTES_PER_DAY_MAX": "8 Mbit/s"})


def test_sizes_are_formatted_in_binary_units() -> None:
    assert [format_bytes(count) for count in (0, 1536, 20 << 30, 3 << 40)] == [
        "0 B",
        "1.5 KiB",
        "20.0 GiB",
        "3.0 TiB",
    ]


def test_booleans_use_toml_spelling() -> None:
    assert load_config(Path("absent"), {"GOSSAMER_LAN": "true"}).config.lan is True
    assert load_config(Path("absent"), {"GOSSAMER_LAN": "true"}, {"lan": False}).config.lan is False
    assert "# lan = false\n" in default_config_text()
    with pytest.raises(ConfigError, match="lan = 'perhaps'"):
        load_config(Path("absent"), {"GOSSAMER_LAN": "perhaps"})


@pytest.mark.parametrize("key", ["data_path", "base_path", "log_file", "metrics_listen", "part"])
def test_empty_optional_setting_is_unset(tmp_path: Path, key: str) -> None:
    file = tmp_path / "config.toml"
    file.write_text(f'{key} = ""\n')
    assert getattr(load_config(file, {f"GOSSAMER_{key.upper()}": ""}).config, key) is None


def test_empty_variable_does_not_override_the_file(tmp_path: Path) -> None:
    file = tmp_path / "config.toml"
    file.write_text('data_path = "/srv/texts"\n')
    empty = {"GOSSAMER_DATA_PATH": "", "GOSSAMER_THREADS": "", "GOSSAMER_DEVICE": "", "GOSSAMER_LISTEN": ""}
    config = load_config(file, empty).config
    assert config == NodeConfig(data_path=Path("/srv/texts"))


@pytest.mark.parametrize(
    ("key", "flag"), [("data_path", "--data"), ("base_path", "--base"), ("part", "--part")]
)
def test_an_empty_flag_is_refused(key: str, flag: str) -> None:
    with pytest.raises(ConfigError, match=f"^{flag} is empty") as caught:
        load_config(Path("absent"), {}, {key: ""})
    assert "variable" in caught.value.why


def test_tilde_of_unknown_user_is_a_config_error() -> None:
    with pytest.raises(ConfigError, match="data_path = '~nobody-by-this-name/texts'"):
        load_config(Path("absent"), {"GOSSAMER_DATA_PATH": "~nobody-by-this-name/texts"})
