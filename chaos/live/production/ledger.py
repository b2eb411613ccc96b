"""Compares the side effects that the shop's tasks had with those that its orders should have."""

from collections import defaultdict
from pathlib import Path

# Each constant lists the sequences of side effects that are right for one kind of order.
RAN = ("begin end",)
SHIPPED = ("charge ship",)
# The cancellation may arrive before the function begins, or just before its first step.
REFUNDED = ("charge refund", "refund", "")
ARCHIVED = ("archive",)
FAILED = ("",)


class Ledger:
    """A file with a line `order effect` for each side effect."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.expected: dict[str, tuple[str, ...]] = {}

    def effects(self) -> dict[str, str]:
        """Returns the side effects of each order, oldest first and separated by spaces."""
        found: dict[str, list[str]] = defaultdict(list)
        with self._path.open() as lines:
            for order, effect in map(str.split, lines):
                found[order].append(effect)
        return {order: " ".join(effects) for order, effects in found.items()}

    def faults(self) -> list[str]:
        found = self.effects()
        return [
            f"order {order} had the side effects [{found.get(order, '')}] instead of [{right[0]}]"
            for order, right in (dict.fromkeys(found, FAILED) | self.expected).items()
            if found.get(order, "") not in right
        ]
