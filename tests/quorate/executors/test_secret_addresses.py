"""Tests that a secret inside a URL stays within its component, whatever characters it contains."""

import pytest
from yarl import URL

from quorate.wire.parsing.substitute_secrets_in_urls import fill_secrets_in_url, parse_smtp_url

HARD = "a/b#c?d@e:f+g h&i=j"
SECRETS = {
    "hard": HARD,
    "escaped": "a%2Fb",
    "path": "T0/B0/x?thread=1",
    "url": "https://hooks.example/a%2Fb?c#d",
    "mail": f"smtp://me:{HARD}@mail.example:25",
    "red.key": "of red",
}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("smtp://USER:secret://hard@host", ("host", 0, "USER", HARD, False)),
        ("smtps://secret://red.key:secret://escaped@host:1", ("host", 1, "of red", "a/b", True)),
        ("smtp://me:secret://hard@[::1]:25", ("::1", 25, "me", HARD, False)),
        ("secret://mail", ("mail.example", 25, "me", HARD, False)),
        (f"smtp://me:{HARD}@host", ("host", 0, "me", HARD, False)),
        ("smtp://me:a%2Fb@host", ("host", 0, "me", "a/b", False)),
        ("SMTP://host", ("host", 0, "", "", False)),
    ],
)
def test_a_password_of_mail_may_have_any_character(text: str, expected: object) -> None:
    assert parse_smtp_url(text, SECRETS.__getitem__) == expected


@pytest.mark.parametrize("text", ["smtp://me:word/x", "smtp://me:x@", "http://word", "word"])
def test_an_error_repeats_nothing_of_the_address(text: str) -> None:
    with pytest.raises(ValueError, match="has to look like") as refused:
        parse_smtp_url(text, SECRETS.__getitem__)
    assert "word" not in str(refused.value).replace("user:password", "")


def test_an_address_of_http_keeps_its_parts() -> None:
    url = URL(
        fill_secrets_in_url(
            "https://me:secret://hard@a.example/x?t=secret://hard&u=1", SECRETS.__getitem__
        )
    )
    assert (url.host, url.path, url.user, url.password) == ("a.example", "/x", "me", HARD)
    assert dict(url.query) == {"t": HARD, "u": "1"}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("secret://url", SECRETS["url"]),
        ("https://hooks.example/secret://path", "https://hooks.example/T0/B0/x?thread=1"),
        ("https://me:secret://escaped@a.example/", "https://me:a%2Fb@a.example/"),
        ("https://a.example/?t=secret://escaped", "https://a.example/?t=a%2Fb"),
    ],
)
def test_urls_paths_and_escaped_secrets_are_inserted_unchanged(text: str, expected: str) -> None:
    assert fill_secrets_in_url(text, SECRETS.__getitem__) == expected
