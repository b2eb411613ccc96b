"""The history of a finished run, as recorded by clients, workers and nodes.

It is plain data, so tests can alter it.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from chaos.live.clients.request_log import Told

Row = Mapping[str, Any]  # a job as a node lists it
ENDED = ("completed", "failed", "cancelled")


@dataclass(frozen=True)
class Omission:
    """A range of occurrences that were not launched, and the reason."""

    first_ms: int
    last_ms: int
    count: int
    reason: str


@dataclass
class Recurrence:
    """A schedule with one occurrence every `step_ms`, and the period that it must account for."""

    step_ms: int
    from_ms: int
    until_ms: int
    launched: list[tuple[int, str]] = field(default_factory=list)  # nominal time, job id
    omitted: list[Omission] = field(default_factory=list)
    waiting: list[int] = field(default_factory=list)  # nominal times that wait for another run
    is_alone: bool = False  # none of its runs may begin while another one is alive


@dataclass
class History:
    told: Told = field(default_factory=Told)
    nodes: dict[str, dict[str, Row]] = field(default_factory=dict)  # node name -> job id -> row
    timelines: dict[str, list[Row]] = field(default_factory=dict)  # job id -> events
    recurrences: dict[str, Recurrence] = field(default_factory=dict)
    digests: dict[str, tuple[int, str]] = field(default_factory=dict)  # name -> log index, digest
    clocks_apart_s: float = 0.0  # the largest clock difference that nodes accept
    slots: int = 0  # per worker; 0 if unknown
    # Nodes that lost their data. They may lack jobs that ended before they rejoined.
    replaced: set[str] = field(default_factory=set)

    def rows(self) -> Iterator[tuple[str, Row]]:
        """Yields (node name, row) for every job on every node."""
        for name, rows in self.nodes.items():
            for row in rows.values():
                yield name, row

    @property
    def jobs(self) -> dict[str, Row]:
        """One row per job, from any node that has it."""
        return {job_id: row for rows in self.nodes.values() for job_id, row in rows.items()}


@dataclass(frozen=True)
class Fault:
    """A violation of a rule. `job_id` may be empty."""

    rule: str
    text: str
    job_id: str = ""

    def __str__(self) -> str:
        return f"{self.rule}: {self.text}"
