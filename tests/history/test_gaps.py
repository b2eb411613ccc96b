"""Tests the arithmetic on gaps, which are the ranges of the log that a history lacks."""

from cluster.history.sqlite_store import WriteProgress
from cluster.history.transfer.gap_tracker import GapTracker
from cluster.history.transfer.gaps import (
    HistoryGap,
    LogCursor,
    complete_ranges,
    merge_gaps,
    overlaps,
    subtract,
    subtract_ranges,
)

GAP = HistoryGap(10, 0, 20, 500)


def test_a_fetched_range_shortens_closes_or_splits_a_gap() -> None:
    assert subtract(GAP, LogCursor(10), LogCursor(15, 7)) == [HistoryGap(15, 7, 20, 500)]
    assert subtract(GAP, LogCursor(10), LogCursor(21)) == []
    assert subtract(GAP, LogCursor(14), LogCursor(21)) == [HistoryGap(10, 0, 13, 500)]
    assert subtract(HistoryGap(10, 3, 20, 500), LogCursor(14), LogCursor(18)) == [
        HistoryGap(10, 3, 13, 500),
        HistoryGap(18, 0, 20, 500),
    ]


def test_complete_ranges_are_the_complement_of_the_gaps() -> None:
    assert list(complete_ranges(30, [(20, 22), (5, 9)])) == [(1, 4), (10, 19), (23, 30)]
    assert list(complete_ranges(30, [(1, 30)])) == []
    assert list(complete_ranges(0, [])) == []


def test_ranges_are_subtracted_from_ranges() -> None:
    assert subtract_ranges([(1, 30)], [(20, 22), (5, 9)]) == [(1, 4), (10, 19), (23, 30)]
    assert subtract_ranges([(1, 4), (8, 9)], [(3, 8)]) == [(1, 2), (9, 9)]
    assert subtract_ranges([(5, 6)], [(1, 4), (7, 9)]) == [(5, 6)]
    assert subtract_ranges([(5, 6)], [(1, 9)]) == subtract_ranges([], [(1, 9)]) == []


def test_only_the_parts_of_a_gap_that_the_peer_has_are_requested() -> None:
    assert list(overlaps(GAP, [(1, 12), (15, 16), (21, 30)])) == [
        (LogCursor(10), 12),
        (LogCursor(15), 16),
    ]
    assert list(overlaps(HistoryGap(10, 4, 20, 0), [(1, 99)])) == [(LogCursor(10, 4), 20)]
    assert list(overlaps(HistoryGap(10, 4, 20, 0), [(1, 9)])) == []


def test_gaps_that_overlap_become_one() -> None:
    found = merge_gaps(
        [
            HistoryGap(30, 0, 40, 9),
            HistoryGap(10, 5, 20, 1),
            HistoryGap(15, 0, 18, 7),
            HistoryGap(21, 0, 22, 2),
        ]
    )
    assert found == [HistoryGap(10, 5, 20, 7), HistoryGap(21, 0, 22, 2), HistoryGap(30, 0, 40, 9)]


def test_only_a_snapshot_beyond_the_received_entries_leaves_a_gap() -> None:
    lacks = GapTracker(WriteProgress(90, 100, 0, []))
    assert not lacks.skip_to(100, 1)
    lacks.note_received(101)
    assert lacks.skip_to(150, 1_000)
    assert lacks.gaps == lacks.unwritten == [HistoryGap(102, 0, 150, 1_000)]
    assert not lacks.skip_to(150, 1_000)
    assert lacks.complete_to == 150


def test_a_gap_that_was_unwritten_when_the_file_was_read_is_kept() -> None:
    lacks = GapTracker(WriteProgress(0, 0, 0, []))
    lacks.skip_to(10, 1)
    pending = lacks.pending()
    lacks.writing, lacks.unwritten = lacks.unwritten, []
    lacks.writing = []  # written after the file was read
    lacks.update_from_file([], pending)
    assert lacks.gaps == [HistoryGap(1, 0, 10, 1)]
    lacks.update_from_file([HistoryGap(5, 2, 10, 1)], [])
    assert lacks.gaps == [HistoryGap(5, 2, 10, 1)]
