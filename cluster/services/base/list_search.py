"""The query parameter `search`, which filters a list before it is cut into pages."""

from collections.abc import Callable
from typing import Annotated

from msgspec import Meta

from cluster.machine.base.dict_with_sorted_index import YieldingSearch

ROWS_PER_SCAN = 200

SearchText = Annotated[
    str,
    Meta(
        max_length=200,
        description="Only the items whose name or summary contains each of these words. "
        "Case-insensitive.",
    ),
]

# Returns up to a number of rows that come after a position.
type Find[Position, Row] = Callable[[Position, int], YieldingSearch[list[Row]]]


def matches(search: str, text: str) -> bool:
    folded = text.casefold()
    return all(word in folded for word in search.casefold().split())


def yielding[Position, Row](read: Callable[[Position, int], list[Row]]) -> Find[Position, Row]:
    """Adapts a function that reads its rows in one go."""

    def find(after: Position, limit: int) -> YieldingSearch[list[Row]]:
        yield
        return read(after, limit)

    return find


def searched[Position, Row](
    find: Find[Position, Row],
    search: str,
    position_of: Callable[[Row], Position],
    text_of: Callable[[Row], str],
) -> Find[Position, Row]:
    """Returns a `find` that skips the rows whose text does not match. That text must have nothing
    that the caller may not read."""

    def find_matches(after: Position, limit: int) -> YieldingSearch[list[Row]]:
        found = list[Row]()
        while len(found) < limit and (rows := (yield from find(after, ROWS_PER_SCAN))):
            found += [row for row in rows if matches(search, text_of(row))]
            after = position_of(rows[-1])
            yield
        return found[:limit]

    return find_matches if search else find
