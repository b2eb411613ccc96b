"""Tests that a reader can resume in a growing text, even after its beginning was dropped."""

import random

from quorate.wire.parsing.log_tail_diff import end_cursor, text_after_cursor


def test_new_text_is_found_from_a_short_position_marker() -> None:
    rng = random.Random(5)
    for _ in range(200):
        lines = [f"{rng.random()} line {number}" for number in range(rng.randrange(2, 90))]
        seen = rng.randrange(1, len(lines))
        known = end_cursor("\n".join(lines[:seen]))
        assert len(known) < 20
        new = "\n".join(["", *lines[seen:]])
        assert text_after_cursor(known, "\n".join(lines)) == new
        dropped = "(dropped)\n" + "\n".join(lines[max(seen - 30, 0) :])
        if seen > 60:
            assert text_after_cursor(known, dropped) == new


def test_an_unknown_position_returns_the_whole_text() -> None:
    assert text_after_cursor(end_cursor("a\nb"), "other") == "other"
    assert text_after_cursor("nonsense", "text") == "text"
    assert text_after_cursor(end_cursor(""), "text") == "text"
