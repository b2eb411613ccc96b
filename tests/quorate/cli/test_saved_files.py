"""Tests that the CLI reads files and variables in common encodings, line endings and spellings."""

import asyncio
import io
import json
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from observed_nodes import ObservedNode

from cluster.services.access.bootstrap_admin_key import read_first_key
from quorate.cli import main
from quorate.cli.toml_json_yaml_reader import read_document
from quorate.clients.connection.credentials import _read_key_file
from quorate.clients.schedule_options import schedule_fields
from quorate.clients.transport import parse_node_urls

Cli = Callable[..., Awaitable[tuple[int, str]]]
ONE = '[[schedules]]\nid = "b1"\nname = "t"\nschedule = "0 9 * * *"\ntags = ["für"]\n'


@pytest.fixture
def cli(observed: ObservedNode, capsys: pytest.CaptureFixture[str]) -> Cli:
    """Runs one command in a thread, and returns its exit code and all of its output."""

    async def run(*argv: str) -> tuple[int, str]:
        code = await asyncio.to_thread(main, [*argv, "--nodes", ",".join(observed.urls)])
        printed = capsys.readouterr()
        return code, printed.out + printed.err

    return run


def bodies(observed: ObservedNode) -> list[Any]:
    return [request.json for request in observed.writes if request.body]


@pytest.mark.parametrize(
    ("name", "encoding", "line_end"),
    [
        ("s.toml", "utf-8-sig", "\n"),
        ("SCHEDULES.TOML", "utf-8", "\r\n"),
        ("s.toml", "utf-16", "\r\n"),
        ("s.txt", "utf-8", "\n"),
    ],
)
async def test_schedules_are_read_however_they_were_saved(
    observed: ObservedNode, cli: Cli, tmp_path: Path, name: str, encoding: str, line_end: str
) -> None:
    path = tmp_path / name
    path.write_bytes(ONE.replace("\n", line_end).encode(encoding))
    assert (await cli("schedules", "apply", "--file", str(path)))[0] == 0
    assert (await observed.schedule("b1"))["tags"] == ["für"]


async def test_files_accept_the_same_time_formats_as_flags(
    observed: ObservedNode, cli: Cli, tmp_path: Path
) -> None:
    path = tmp_path / "s.toml"
    path.write_text(
        'id = "a"\nname = "t"\nevery_seconds = "10min"\njitter_seconds = 5\n'
        'start_at = "2037-03-29T03:00:00+02:00[Europe/Berlin]"\n'
        'payload = { at = "noon", wait_seconds = "soon" }\n'
        'retry = { base_seconds = "2s" }\n'
    )
    assert (await cli("schedules", "apply", "--file", str(path)))[0] == 0
    stored = await observed.schedule("a")
    assert (stored["every_seconds"], stored["jitter_seconds"]) == (600, 5)
    assert stored["start_at"] == "2037-03-29T01:00:00.000Z"
    assert stored["payload"] == {"at": "noon", "wait_seconds": "soon"}
    assert stored["retry"]["base_seconds"] == 2
    path.write_text('id = "a"\nname = "t"\nevery_seconds = "1M"\n')
    code, out = await cli("schedules", "apply", "--file", str(path))
    assert (code, f"{path} are invalid: the duration '1M' may be minutes or months" in out) == (
        2,
        True,
    )


def test_json_lines_may_have_blank_lines_and_any_character(tmp_path: Path) -> None:
    path = tmp_path / "s.jsonl"
    path.write_bytes('{"id": "a\u2028b"}\r\n \r\n{"id": "c"}\r\n'.encode())
    assert read_document(str(path)) == [{"id": "a\u2028b"}, {"id": "c"}]


async def test_json_is_known_by_its_beginning(
    observed: ObservedNode, cli: Cli, tmp_path: Path
) -> None:
    path = tmp_path / "schedules"
    path.write_text('\ufeff [{"id": "a", "name": "t", "schedule": "@daily"}]', encoding="utf-8")
    assert (await cli("schedules", "apply", "--file", str(path)))[0] == 0
    assert (await observed.schedule("a"))["schedule"] == "@daily"


@pytest.mark.parametrize(
    ("name", "content", "told"),
    [
        ("s.yaml", "schedules:\n  - id: a", "does not read: use TOML or JSON"),
        ("s.toml", 'timezone = "Europe/Berlin"\n' + ONE, "`timezone` is outside `schedules`"),
        ("s.toml", ONE + ONE.replace("[[schedules]]", "[[schedule]]"), "`schedule` is outside"),
        ("s.toml", ONE.replace("[[schedules]]", "[[schedule]]"), "name it `schedules`"),
        ("s.toml", ONE.replace("[[schedules]]", "[Schedules]"), "name it `schedules`"),
        ("s.json", '{"id": "a", "name": "t", "id": "b"}', "'id' appears twice"),
        ("s.json", '{"schedules": [5]}', "holds no schedules"),
        ("s.toml", "# none yet", "holds no schedules"),
        ("s.toml", ONE.encode("cp1252"), "not UTF-8 (line 5): save it as UTF-8"),
    ],
)
async def test_a_partly_invalid_file_is_refused_as_a_whole(
    observed: ObservedNode, cli: Cli, tmp_path: Path, name: str, content: str | bytes, told: str
) -> None:
    path = tmp_path / name
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    code, out = await cli("schedules", "apply", "--file", str(path))
    assert (code, told in out) == (2, True), out
    assert bodies(observed) == []


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("command", ["submit t", "schedules create t --every 1h"])
async def test_a_payload_is_read_in_any_unicode_encoding(
    observed: ObservedNode,
    cli: Cli,
    monkeypatch: pytest.MonkeyPatch,
    encoding: str,
    command: str,
) -> None:
    raw = io.BytesIO('{"title": "Müller"}\r\n'.encode(encoding))
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=raw))
    assert (await cli(*command.split(), "--payload", "-"))[0] == 0
    assert '"title":"Müller"' in json.dumps(
        bodies(observed)[-1], ensure_ascii=False, separators=(",", ":")
    )


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
async def test_a_secret_is_read_in_any_unicode_encoding(
    observed: ObservedNode, cli: Cli, tmp_path: Path, encoding: str
) -> None:
    path = tmp_path / "password.txt"
    path.write_bytes("schön\r\n".encode(encoding))
    await cli("secrets", "set", "db", "--file", str(path))
    assert bodies(observed)[-1] == {"value": "schön"}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "command",
    ["hooks set h token t", "channels set c webhook --url https://example.com/alerts"],
)
async def test_a_secret_on_standard_input_is_read_in_any_unicode_encoding(
    observed: ObservedNode,
    cli: Cli,
    monkeypatch: pytest.MonkeyPatch,
    encoding: str,
    command: str,
) -> None:
    raw = io.BytesIO("a-signing-secret\r\n".encode(encoding))
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(raw))
    await cli(*command.split(), "--secret", "-")
    assert bodies(observed)[-1]["secret"] == "a-signing-secret"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"])
async def test_every_key_file_is_read_in_any_unicode_encoding(
    observed: ObservedNode, cli: Cli, tmp_path: Path, encoding: str
) -> None:
    key, path = f"qrt_0_{'ab' * 32}", tmp_path / "admin.key"
    path.write_text(key)
    expected = read_first_key(path)
    path.write_bytes(f"{key}\r\n".encode(encoding))
    assert read_first_key(path) == expected
    assert _read_key_file(path) == key
    await cli("cells", "add", "eu", "http://127.0.0.1:9", "--its-key-file", str(path))
    assert bodies(observed)[-1]["key"] == key


@pytest.mark.parametrize("content", [b"a\0\xe4\xf6", b"ab\xe4\xf6", "abc".encode("utf-16-le")])
async def test_a_secret_that_is_no_text_is_refused(
    observed: ObservedNode, cli: Cli, tmp_path: Path, content: bytes
) -> None:
    """A key of random bytes may look like UTF-16 without a byte order mark."""
    path = tmp_path / "key.bin"
    path.write_bytes(content)
    assert (await cli("secrets", "set", "db", "--file", str(path)))[0] == 2
    assert bodies(observed) == []


async def test_a_payload_in_an_old_code_page_is_refused(
    observed: ObservedNode, cli: Cli, monkeypatch: pytest.MonkeyPatch
) -> None:
    raw = io.BytesIO('{"title": "Müller"}'.encode("cp1252"))
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=raw))
    code, out = await cli("submit", "t", "--payload", "-")
    assert (code, "not UTF-8 (line 1): save it as UTF-8" in out) == (2, True)
    assert bodies(observed) == []


@pytest.mark.parametrize(("word", "is_paused"), [("y", True), ("ON\r", True), ('"no"', None)])
async def test_a_switch_in_a_variable_knows_all_words(
    observed: ObservedNode,
    cli: Cli,
    monkeypatch: pytest.MonkeyPatch,
    word: str,
    is_paused: bool | None,
) -> None:
    monkeypatch.setenv("QUORATE_SCHEDULE_PAUSED", word)
    assert (await cli("schedules", "create", "t", "--cron", "@daily"))[0] == 0
    assert bodies(observed)[-1].get("paused") == is_paused


async def test_an_invalid_boolean_variable_fails_only_commands_that_use_it(
    observed: ObservedNode, cli: Cli, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUORATE_SCHEDULE_PAUSED", "maybe")
    code, out = await cli("schedules", "create", "t", "--cron", "@daily")
    assert (code, "QUORATE_SCHEDULE_PAUSED is invalid: 'maybe' is neither yes nor no" in out) == (
        2,
        True,
    )
    assert (await cli("schedules", "list"))[0] == 0
    monkeypatch.setenv("QUORATE_JSON", "pretty")
    code, out = await cli("submit", "t")
    assert (code, "QUORATE_JSON is invalid: 'pretty'" in out) == (2, True)
    assert bodies(observed) == []


async def test_flags_take_every_spelling_of_times_and_durations(
    observed: ObservedNode, cli: Cli, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUORATE_RETRY_SECONDS", "PT5S")
    zoned = "2037-03-29T03:00:00+02:00[Europe/Berlin]"
    assert (await cli("submit", "t", "--run-at", zoned, "--timeout", "5 minutes"))[0] == 0
    sent = json.dumps(bodies(observed)[-1])
    assert "2037-03-29T01:00:00.000Z" in sent and "300.0" in sent
    blackout = f"{zoned}/2037-04-01T00:00:00+02:00[Europe/Berlin]"
    made = await cli("schedules", "create", "t", "--every", "10min", "--blackout", blackout)
    assert made[0] == 0
    assert bodies(observed)[-1]["every_seconds"] == 600
    assert bodies(observed)[-1]["blackouts"][0]["from"] == zoned
    code, out = await cli("schedules", "create", "t", "--every", "1M")
    assert (code, "minutes or months" in out) == (2, True)


def test_addresses_in_a_variable_may_be_quoted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUORATE_NODES", '"http://n1:8000,n2:8000"\r')
    assert parse_node_urls(None) == ["http://n1:8000", "http://n2:8000"]


@pytest.mark.parametrize(
    "nodes",
    [
        "http://n1:8000;http://n2:8000",
        "http://n1:8000 http://n2:8000",
        "http://n1:8000\nhttp://n2:8000",
        '["http://n1:8000"]',
        "http:n1:8000",
        "http//n1:8000",
        "raft://n1:7001",
        "http://n1:800l",
        "http://n1:80000",
        "http://:8000",
        "http://n1:8000 # the first",
        "http://n1:8000/?a=1",
    ],
)
def test_an_invalid_node_address_is_refused(nodes: str) -> None:
    """Otherwise a worker would retry the address forever."""
    with pytest.raises(ValueError, match="is not a valid node address: write it like http"):
        parse_node_urls(f"http://n0:8000,{nodes}")


def test_addresses_have_many_forms() -> None:
    for url in (
        "http://n_1",
        "https://me:a%40b@n.example/a/b",
        "http://[::1]:80",
        "http://[fe80::1%2]",
    ):
        assert parse_node_urls(f" {url}/ ") == [url]


async def test_a_payload_given_as_at_file_gets_a_hint(cli: Cli) -> None:
    code, out = await cli("submit", "t", "--payload", "@job.json")
    assert (code, "pass - and redirect stdin with < FILE" in out) == (2, True), out


WINDOWS = ["22:00-06:00", "mon,fri@08:00 - 18:00"]
AS_SENT = [
    {"from": "22:00", "to": "06:00"},
    {"from": "08:00", "to": "18:00", "weekdays": ["mon", "fri"]},
]


async def test_time_windows_may_be_strings_in_files_and_in_the_sdk(
    observed: ObservedNode, cli: Cli, tmp_path: Path
) -> None:
    """The manual writes windows in this form."""
    file = tmp_path / "s.toml"
    file.write_text(f"id = 'x'\nname = 't'\nschedule = '@daily'\nwindows = {WINDOWS}\n")
    assert (await cli("schedules", "apply", "--file", str(file)))[0] == 0
    assert bodies(observed)[-1]["windows"] == AS_SENT
    assert schedule_fields({"windows": WINDOWS})["windows"] == AS_SENT
    assert schedule_fields({"windows": WINDOWS[0]})["windows"] == AS_SENT[:1]
    moments = "2037-01-01T00:00:00Z/2037-01-02T00:00:00+01:00[Europe/Berlin]"
    assert schedule_fields({"blackouts": [moments]})["blackouts"][0]["from"] == moments[:20]
    with pytest.raises(ValueError, match="'9am' is not a valid time window: write 22:00-06:00"):
        schedule_fields({"windows": ["9am"]})
