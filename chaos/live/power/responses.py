"""Records the responses during a recording, which must still hold after any later power loss.

A timestamp here is a position in the operation log. It is read after the response has arrived, so
every operation that the response depends on comes before it.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from chaos.live.clients.request_log import NEVER, Cut, Told, Window


@dataclass(frozen=True)
class Moment(Cut):
    """The log position of a power loss. It is exact, so no clock tolerance is needed."""

    index: int = 0
    now: int = 0

    def has(self, window: Window) -> bool:
        return window.answered <= self.now

    def lacks(self, window: Window) -> bool:
        return window.sent > self.now


class Members(NamedTuple):
    """`sure` are the certain voters, without nodes that are being added or removed. `late` are the
    nodes that started with an empty folder and `--join`."""

    sure: frozenset[str]
    late: frozenset[str] = frozenset()


@dataclass
class Operations:
    """The membership changes and backups that operators saw, each with its log position."""

    members: list[tuple[int, Members]]
    backups: dict[str, tuple[int, int]] = field(default_factory=dict)  # file -> position, log index

    def until(self, moment: int) -> Operations:
        """Returns the operations known at `moment`, with their positions reset to 0."""
        return Operations(
            [(0, members) for at, members in self.members if at <= moment][-1:],
            {name: (0, index) for name, (at, index) in self.backups.items() if at <= moment},
        )


def moments(told: Told, operations: Operations, since: int) -> list[list[int]]:
    """Returns the positions of responses, by kind. They are good points for a power loss."""
    kinds: list[Iterator[int]] = [
        (one.window.answered for one in told.submissions),
        (one.window.answered for one in told.endings),
        (one.window.answered for one in told.acts),
        (one.window.answered for story in told.schedules.values() for one in story),
        (moment for moment, _ in operations.backups.values()),
        (moment for moment, _ in operations.members),
    ]
    recent = [[moment for moment in kind if since < moment < NEVER] for kind in kinds]
    return [found for found in recent if found]
