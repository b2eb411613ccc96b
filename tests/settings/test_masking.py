"""Tests that credentials in URLs are masked everywhere, while the rest of a URL stays readable."""

import logging
from pathlib import Path

import pytest

from cluster.backup import BackupError
from cluster.backup.object_store import ObjectStoreFolder
from cluster.main import CredentialMaskingFormatter
from cluster.settings import Settings, SettingsError, mask_url_credentials
from quorate.clients.texts.secret_masking import mask_urls


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("http://alice:PASSWORD@host/a?b=c", "http://(hidden)@host/a?b=c"),
        ("https://TOKEN@host:80", "https://(hidden)@host:80"),
        ("sftp://al:pa@ss:word@host/x", "sftp://(hidden)@host/x"),
        ("sftp://al:pa/ss?w#rd@host/x@y", "sftp://(hidden)@y"),
        ("simplecache::sftp://a:b@host/x", "simplecache::sftp://(hidden)@host/x"),
        (
            "https://h/k?X-Amz-Credential=AK%2F1&X-Amz-Expires=60&X-Amz-Signature=ab12#top",
            "https://h/k?X-Amz-Credential=(hidden)&X-Amz-Expires=60&X-Amz-Signature=(hidden)#top",
        ),
        ("az://c/f?sv=2026&sig=a%2Bb=", "az://c/f?sv=2026&sig=(hidden)"),
        ("404, url='http://a:b@h/?api_key=x'", "404, url='http://(hidden)@h/?api_key=(hidden)'"),
        ("http://a:b@h/1 and ftp://c:d@h/2", "http://(hidden)@h/1 and ftp://(hidden)@h/2"),
    ],
)  # fmt: skip
def test_what_is_secret_in_an_address_is_hidden(text: str, shown: str) -> None:
    assert mask_url_credentials(text) == mask_urls(text) == shown


@pytest.mark.parametrize(
    "text",
    [
        "s3://bucket/quorate",
        "s3://bucket/a:b@c",
        "http://host:8080/a@b",
        "http://[::1]:8000/v1/jobs?status=dead&limit=5",
        "serving http://127.0.0.1:8000, raft 127.0.0.1:7001",
        "mail bob@example.org: design=1",
    ],
)
def test_what_is_not_secret_stays(text: str) -> None:
    assert mask_url_credentials(text) == mask_urls(text) == text


ADDRESS = "http://alice:PASSWORD@host/b?sig=SIGNED"


def test_settings_mask_the_credentials_of_the_backup_store() -> None:
    settings = Settings(backup_folder=Path("b"), backup_store=ADDRESS)
    assert settings.backup_store == ADDRESS
    assert settings.public()["backup_store"] == "http://(hidden)@host/b?sig=(hidden)"
    for text in (repr(settings), settings.without_secrets(f"sending to {ADDRESS}")):
        assert "(hidden)@host" in text
        assert "PASSWORD" not in text and "SIGNED" not in text


@pytest.mark.parametrize(
    "argv",
    [
        ["--backup-store", "alice:PASSWORD@host/b"],
        ["--backup-store", "http:/alice:PASSWORD@host/b"],
        ["--backup-folder", "b", ADDRESS],
        ["--heartbeat-ms", ADDRESS],
        ["--peers", f"{ADDRESS},127.0.0.1:7002"],
        ["--peers", "alice:PASSWORD@host:7001"],
        ["--http", "alice:PASSWORD@host:8000"],
        ["--advertise", "alice:PASS@WORD@host"],
        ["--advertise-http", "alice:PASSWORD@host:port"],
    ],
)
def test_settings_errors_mask_credentials(argv: list[str]) -> None:
    with pytest.raises(SettingsError) as caught:
        Settings.load(argv, {})
    assert "PASSWORD" not in str(caught.value)


def test_backup_errors_mask_credentials() -> None:
    with pytest.raises(BackupError, match="host") as caught:
        ObjectStoreFolder(ADDRESS.replace("http", "nosuch"))
    assert "PASSWORD" not in str(caught.value) and "SIGNED" not in str(caught.value)


def test_log_lines_of_libraries_mask_credentials() -> None:
    record = logging.LogRecord("fsspec.http", logging.DEBUG, "", 0, "GET %s", (ADDRESS,), None)
    assert (
        CredentialMaskingFormatter("%(message)s").format(record)
        == "GET http://(hidden)@host/b?sig=(hidden)"
    )


def test_masking_takes_linear_time() -> None:
    """Any client can get such a line logged, and a quadratic search would take minutes."""
    line = "://a:b," * 100_000
    assert mask_url_credentials(line) == line
