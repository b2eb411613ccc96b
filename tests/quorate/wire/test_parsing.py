"""Tests the parsing of durations, times, switches, sizes and text encodings. Ambiguous input is
refused with a reason."""

import pytest

from quorate.clients.durations import to_rfc3339, to_seconds
from quorate.wire.parsing.booleans import parse_boolean
from quorate.wire.parsing.env_value_cleanup import strip_quotes
from quorate.wire.parsing.sizes import parse_size
from quorate.wire.parsing.text_encodings import decode_text

TEXT = '{"title": "Müller & Söhne"}'


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("10min", 600),
        ("5 minutes", 300),
        ("1 hour 30 mins", 5400),
        ("2 Weeks", 1_209_600),
        (".5h", 1800),
        ("1H30M", 5400),
        ("PT15M", 900),
        ("pt0,5s", 0.5),
        ("P1DT2H", 93_600),
        ("P2W", 1_209_600),
    ],
)
def test_a_duration_has_many_spellings(text: str, seconds: float) -> None:
    assert to_seconds(text) == pytest.approx(seconds)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("1M", "minutes or months"),
        ("5 M", "minutes or months"),
        ("1D5M", "minutes or months"),
        ("P1M", "differ in length"),
        ("P1Y", "differ in length"),
        ("2 months", "differ in length"),
        ("PT", "cannot read"),
        ("1,5h", "cannot read"),
        ("1h30", "cannot read"),
        ("", "cannot read"),
    ],
)
def test_a_duration_that_may_mean_two_things_is_refused(text: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        to_seconds(text)


@pytest.mark.parametrize(
    ("text", "utc"),
    [
        ("2027-03-28T03:00:00+02:00[Europe/Berlin]", "2027-03-28T01:00:00.000Z"),
        ("2027-03-28T01:00:00Z[Europe/Berlin]", "2027-03-28T01:00:00.000Z"),
        ("2027-07-01T09:00:00[Europe/Berlin]", "2027-07-01T07:00:00.000Z"),
        ("2027-07-01T09:00:00+02:00[!Europe/Berlin][u-ca=gregory]", "2027-07-01T07:00:00.000Z"),
        ("2027-07-01T09:00:00+02:00[u-ca=gregory]", "2027-07-01T07:00:00.000Z"),
        ("2027-07-01 09:00 UTC", "2027-07-01T09:00:00.000Z"),
        ("2027-07-01t09:00:00z", "2027-07-01T09:00:00.000Z"),
        ("  2027-07-01T09:00:00Z\r\n", "2027-07-01T09:00:00.000Z"),
    ],
)
def test_a_time_may_name_its_zone(text: str, utc: str) -> None:
    assert to_rfc3339(text) == utc


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("2027-03-28T03:00:00+01:00[Europe/Berlin]", r"04:00:00\+02:00 in Europe/Berlin"),
        ("2027-03-28T02:30:00[Europe/Berlin]", "skipped or comes twice"),
        ("2027-10-31T02:30:00[Europe/Berlin]", "skipped or comes twice"),
        ("2027-01-01T00:00:00Z[Mars/Base]", "no time zone 'Mars/Base'"),
        ("2027-01-01T00:00:00Z[../../etc]", "no time zone"),
        ("2027-01-01T00:00:00", "needs a zone"),
        ("2027", "cannot read '2027'"),
        ("", "cannot read"),
    ],
)
def test_an_ambiguous_or_invalid_time_is_refused(text: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        to_rfc3339(text)


def test_switches_know_one_list_of_words() -> None:
    assert all(map(parse_boolean, ("y", "YES", " on\r", "1", "True", "enabled")))
    assert not any(map(parse_boolean, ("n", "No", "off", "0", "false", "disabled")))
    for word in ("", "maybe", "2", "ja"):
        with pytest.raises(ValueError, match="neither yes nor no"):
            parse_boolean(word)


def test_sizes_say_whether_a_kilobyte_is_1000_or_1024() -> None:
    texts = ("512", "4 KiB", "4Ki", "4kB", "1.5 MiB", "2 GB", "7 bytes")
    assert list(map(parse_size, texts)) == [512, 4096, 4096, 4000, 1_572_864, 2e9, 7]
    with pytest.raises(ValueError, match="KB or KiB"):
        parse_size("4K")
    with pytest.raises(ValueError, match="cannot read"):
        parse_size("large")


def test_environment_values_lose_surrounding_quotes_and_whitespace() -> None:
    texts = ('"data/n1"', "data/n1\r", " 'data/n1' ", '"data/n1"\r', "data/n1")
    assert {strip_quotes(text) for text in texts} == {"data/n1"}
    assert strip_quotes('""') == ""
    for kept in ("", '"', "it's", "\"a'", '"/a b/kill" "n1"'):
        assert strip_quotes(kept) == kept


@pytest.mark.parametrize(
    "encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-be"]
)
def test_unicode_is_read_as_it_was_saved(encoding: str) -> None:
    assert decode_text(TEXT.encode(encoding)) == TEXT


def test_other_text_needs_the_name_of_its_encoding() -> None:
    raw = ("{\n" + TEXT[1:]).encode("cp1252")
    with pytest.raises(ValueError, match=r"not UTF-8 \(line 2\): pass --encoding"):
        decode_text(raw, remedy="pass --encoding")
    assert decode_text(TEXT.encode("latin-1"), "ISO-8859-1") == TEXT
    assert decode_text(TEXT.encode("utf-8-sig"), "ISO-8859-1") == TEXT
    with pytest.raises(ValueError, match="'ansi-x' is not known"):
        decode_text(raw, "ansi-x")
    with pytest.raises(ValueError, match="not UTF-16"):
        decode_text(TEXT.encode("utf-16")[:-1])
