"""Records which jobs of a run ran and when, and checks that each ran exactly once."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from bench.peers.adapters.kit import RECORD

Record = tuple[int, int]  # number of the job, nanoseconds since 1970


@dataclass(frozen=True)
class Faults:
    """What went wrong with the jobs of a run."""

    lost: list[int]
    doubled: list[int]
    unknown: list[int]  # Jobs that ran but were never submitted.

    def __bool__(self) -> bool:
        return bool(self.lost or self.doubled or self.unknown)

    def __str__(self) -> str:
        named = {"lost": self.lost, "doubled": self.doubled, "unknown": self.unknown}
        return ", ".join(f"{len(jobs):,} {name}" for name, jobs in named.items() if jobs) or "none"


def check(numbers: Iterable[int], ran: Iterable[Record]) -> Faults:
    """Every number must have run exactly once, and nothing else."""
    counts, expected = Counter(number for number, _ in ran), set(numbers)
    return Faults(
        lost=sorted(expected - counts.keys()),
        doubled=sorted(number for number, count in counts.items() if count > 1),
        unknown=sorted(counts.keys() - expected),
    )


def latencies_ms(sent: Iterable[Record], ran: Iterable[Record]) -> list[float]:
    """From just before the call that submitted a job to the first line of its task."""
    started = dict(ran)
    return [(started[number] - at_ns) / 1e6 for number, at_ns in sent if number in started]


def read(paths: Iterable[Path]) -> list[Record]:
    return [record for path in paths for record in RECORD.iter_unpack(_written(path))]


def _written(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(_count(path) * RECORD.size)


def _count(path: Path) -> int:
    """Count the records in a file. A process fills its file from the front; the rest is zeros."""
    with path.open("rb", buffering=0) as file:

        def is_free(place: int) -> bool:
            file.seek(place * RECORD.size)
            return RECORD.unpack(file.read(RECORD.size))[1] == 0

        places = range(path.stat().st_size // RECORD.size)
        return bisect_left(places, True, key=is_free)


def _last_ns(path: Path) -> int:
    with path.open("rb") as file:
        file.seek(max(_count(path) - 1, 0) * RECORD.size)
        return int(RECORD.unpack(file.read(RECORD.size))[1])


class Ledger:
    """The folder into which the tasks and the client of one run write their records."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def _ran_paths(self) -> Sequence[Path]:
        return sorted(self.folder.glob("ran-*.bin"))

    def ran_count(self) -> int:
        """Return the number of tasks that have started, without querying any server."""
        return sum(map(_count, self._ran_paths()))

    def ran(self) -> list[Record]:
        return read(self._ran_paths())

    def last_ns(self) -> int:
        """When the latest record was written."""
        return max(map(_last_ns, self._ran_paths()))

    def sent(self) -> list[Record]:
        return read(sorted(self.folder.glob("sent-*.bin")))
