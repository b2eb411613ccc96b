"""Tests that an attempt's log keeps its end, however the text was divided."""

import pytest

from quorate.application.attempts.attempt_log_buffer import (
    CUT_LINE_CHARS_MAX,
    LOG_BYTES_MAX,
    BoundedLog,
)
from quorate.wire.parsing.text_encodings import TRUNCATION_NOTICE

LINES = [str(number) for number in range(5000)]


@pytest.mark.parametrize(
    "entries",
    [
        LINES,
        ["\n".join(LINES), "bye"],
        ["x" * 99_999],
        ["x" * 9000] * 3,
        ["a", "x" * LOG_BYTES_MAX],
    ],
)
def test_a_long_log_keeps_its_end_and_says_that_it_was_cut(entries: list[str]) -> None:
    log = BoundedLog()
    for entry in entries:
        log.append(entry)
    notice, _, tail = log.text().partition("\n")
    assert notice == TRUNCATION_NOTICE
    assert "\n".join(entries).endswith(tail)
    assert LOG_BYTES_MAX - CUT_LINE_CHARS_MAX <= len(log.text()) <= LOG_BYTES_MAX
