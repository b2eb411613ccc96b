"""Tests settings in common encodings and spellings: each is read as intended or clearly refused."""

from pathlib import Path

import pytest
from settings_helpers import SECRET, load, refusal

from cluster.actors.payloads.encryption_at_rest import TenantKeys
from cluster.settings import Settings

TOML = '# Knoten für den Laden\nname = "Zürich"\nheartbeat_ms = 70\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_is_read_however_it_was_saved(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "node.toml"
    path.write_bytes(TOML.replace("\n", "\r\n").encode(encoding))
    settings = Settings.from_toml(path)
    assert (settings.name, settings.heartbeat_ms) == ("Zürich", 70)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_secrets_are_read_however_they_were_saved(tmp_path: Path, encoding: str) -> None:
    secret, keys = tmp_path / "secret", tmp_path / "keys"
    secret.write_bytes(f"{SECRET}\r\n".encode(encoding))
    keys.write_bytes(f"{'ab' * 32}\r\nred={'cd' * 32}\r\n".encode(encoding))
    settings = load("--cluster-secret-file", str(secret), "--encryption-key-file", str(keys))
    assert settings.cluster_secret == SECRET
    assert TenantKeys.of(settings).find("red").is_on


def test_the_name_of_the_file_may_be_quoted(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_text(TOML, encoding="utf-8")
    assert load(QUORATE_CONFIG=f'"{path}"\r').heartbeat_ms == 70


def test_a_file_in_an_old_code_page_is_refused_with_the_place(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_bytes(TOML.encode("cp1252"))
    line = refusal("--config", str(path))
    assert "not UTF-8 (line 1): save it as UTF-8" in line


@pytest.mark.parametrize("value", ['"data/n1"', "data/n1\r", "'data/n1'\r"])
def test_quotes_and_carriage_returns_around_a_value_are_stripped(value: str) -> None:
    around = value.replace("data/n1", "127.0.0.1:24060")
    settings = load(QUORATE_DATA=value, QUORATE_HTTP=around)
    assert (settings.data, settings.http) == (Path("data/n1"), "127.0.0.1:24060")
    assert load("--data", value).data == Path("data/n1")


def test_a_folder_whose_name_has_quotes_is_still_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that was started with such a folder must still find its data."""
    monkeypatch.chdir(tmp_path)
    Path('"data').mkdir()
    Path('"data/n1"').mkdir()
    assert load(QUORATE_DATA='"data/n1"').data == Path('"data/n1"')


def test_a_comment_is_no_part_of_a_folder(tmp_path: Path) -> None:
    """`docker run --env-file` knows comments only at the beginning of a line."""
    line = refusal(QUORATE_DATA="data/n1 # the fast disk")
    assert "data = 'data/n1 # the fast disk' (QUORATE_DATA) ends with a comment" in line
    odd = tmp_path / "c #1"
    odd.mkdir()
    assert load(QUORATE_DATA=str(odd)).data == odd


@pytest.mark.parametrize("value", ["$HOME/n1", "${DATA}", "%DATA%/n1", "$(pwd)/n1"])
def test_an_unexpanded_variable_is_refused_as_a_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, value: str
) -> None:
    """Env files and TOML do not expand variables, so the node would start in an empty folder."""
    monkeypatch.chdir(tmp_path)
    assert f"data = {value!r} (QUORATE_DATA) names a variable" in refusal(QUORATE_DATA=value)
    path = tmp_path / "node.toml"
    path.write_text(f"data = '{value}'", encoding="utf-8")
    assert "write the path itself" in refusal("--config", str(path))
    Path(value).mkdir(parents=True)
    assert load(QUORATE_DATA=value).data == Path(value)


def test_a_secret_keeps_its_quotes_and_causes_a_warning() -> None:
    settings = load(QUORATE_CLUSTER_SECRET=f'"{SECRET}"')
    assert settings.cluster_secret == f'"{SECRET}"'
    (line,) = settings.warnings()
    assert "cluster_secret has quotes" in line and SECRET not in line


def test_values_may_have_a_unit(tmp_path: Path) -> None:
    settings = load(
        *(
            "--worker-ttl-seconds",
            "PT15S",
            "--heartbeat-ms",
            "80ms",
            "--request-max-bytes",
            "16MiB",
        ),
        QUORATE_HISTORY_RETENTION_DAYS="2 weeks",
        QUORATE_MEMORY_LIMIT_MB="2GiB",
        QUORATE_FSYNC="off",
    )
    assert settings.worker_ttl_seconds == 15
    assert (settings.heartbeat_ms, settings.request_max_bytes) == (80, 16 << 20)
    assert (settings.history_retention_days, settings.memory_limit_mb) == (14, 2048)
    assert settings.fsync is False
    path = tmp_path / "node.toml"
    path.write_text('backup_every_seconds = "12h"\njoin = "no"\n', encoding="utf-8")
    assert Settings.from_toml(path).backup_every_seconds == 43_200


@pytest.mark.parametrize(
    ("variable", "value", "why"),
    [
        ("QUORATE_FSYNC", "maybe", "neither yes nor no"),
        ("QUORATE_BACKUP_EVERY_SECONDS", "1M", "may be minutes or months"),
        ("QUORATE_MEMORY_LIMIT_MB", "2G", "may be GB or GiB"),
        ("QUORATE_BACKUP_KEEP", "1h", "whole number"),
        ("QUORATE_HEARTBEAT_MS", "75 parsecs", "cannot read '75 parsecs'"),
    ],
)
def test_ambiguous_values_are_refused_by_name(variable: str, value: str, why: str) -> None:
    line = refusal(**{variable: value})
    assert f"{value!r} ({variable}) is refused" in line
    assert why in line


@pytest.mark.parametrize(("size", "read"), [("512MB", 489), ("100kB", 1), ("0MB", 0)])
def test_a_size_is_rounded_up_to_the_unit_of_its_setting(size: str, read: int) -> None:
    """Rounding down could give 0, which means no limit."""
    assert load(QUORATE_MEMORY_LIMIT_MB=size).memory_limit_mb == read


@pytest.mark.parametrize(
    ("argv", "spellings"),
    [
        (["--peers", "localhost:7001,localhost:7002"], "127.0.0.1:7001 and localhost:7001"),
        (
            ["--advertise", "n1:7001", "--peers", "n1:7001,localhost:7001"],
            "127.0.0.1:7001 and localhost:7001",
        ),
        (["--peers", "127.0.0.1:7002,localhost:7002"], "127.0.0.1:7002 and localhost:7002"),
        (["--peers", "[::1]:7002,[0:0::1]:7002"], "[::1]:7002 and [0:0::1]:7002"),
        (["--peers", "n2:7001,N2:7001"], "n2:7001 and N2:7001"),
        (["--peers", "n2:7001,n2.:7001"], "n2:7001 and n2.:7001"),
    ],
)
def test_a_node_has_one_spelling_among_the_peers(argv: list[str], spellings: str) -> None:
    assert f"{spellings} are the same node" in refusal(*argv)


def test_addresses_that_are_several_nodes_are_left_alone() -> None:
    peers = "127.0.0.2:7001,127.0.0.1:7002,[::1]:7001,n2:7001,n3:7001"
    assert load("--peers", peers).node_count == 6
