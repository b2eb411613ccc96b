"""Chooses the delimiter of a CSV file."""

from collections.abc import Mapping, Sequence

DELIMITERS = ",;\t|"


def likely_delimiters(rows_by_delimiter: Mapping[str, Sequence[Sequence[str]]]) -> list[str]:
    """Returns the delimiters that split the first row, and the most other rows into as many cells.
    There are several if the file is ambiguous, and none if it has one column."""
    scores = {
        delimiter: sum(len(row) == len(rows[0]) for row in rows)
        for delimiter, rows in rows_by_delimiter.items()
        if rows and len(rows[0]) > 1
    }
    return [delimiter for delimiter, score in scores.items() if score == max(scores.values())]
