"""Read-only queries about splits."""

from collections.abc import Callable

from cluster.machine.state import State
from cluster.machine.stored.splits.tables import Splits


def splits(state: State) -> Splits:
    return state.tables[Splits]


def is_founding_cell(state: State) -> bool:
    """Return whether a new cell may still need this cluster's log up to its `SplitOff`."""
    row = splits(state).current
    return row is not None and row.stage == "founding"


class SplitNotifier:
    """Tells the other parts of one node that tenants have left its cluster. Not replicated."""

    def __init__(self) -> None:
        self.split_off_at = 0  # The log index at which this node left to found a new cell.
        self.setbacks = 0  # `State.setbacks` after the last split.
        self._listeners: list[Callable[[], None]] = []

    def subscribe(self, listener: Callable[[], None]) -> None:
        """Call `listener()` after each split. If `split_off_at` is set, this node has left with the
        tenants, and applies no more entries."""
        self._listeners.append(listener)

    def announce(self, state: State, applied_index: int) -> None:
        """Call this when `state.is_splitting` is set, before any other task sees the state."""
        state.is_splitting = False
        self.setbacks = state.setbacks
        if state.is_split_off:
            self.split_off_at = applied_index
        for listener in self._listeners:
            listener()
