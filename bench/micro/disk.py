"""Microbenchmarks of journal and history writes, on the disk of the temporary folder."""

from collections import deque
from collections.abc import Callable
from itertools import count
from pathlib import Path

from bench.micro import replay
from bench.micro.timing import Step, Work
from cluster.consensus.log.binary_format import BASE, ENTRY, encode_record
from cluster.consensus.log.file_system_interface import OS_FILES
from cluster.consensus.log.recovery import RecoveredLog
from cluster.consensus.log.segments import JournalBatch, SegmentFiles
from cluster.history.chunks.merging import SPAN_MS_MAX, ChunkMerger
from cluster.history.job_rows_to_records import FinishedBatch
from cluster.history.sqlite_store import HistoryDatabase
from cluster.machine.commands import encode_batch

ENTRIES = 100
SEGMENT_BYTES = 64 << 20
_numbers = count()


def steps(jobs: int, folder: Path) -> list[Step]:
    small, large = b"x" * 200, encode_batch(replay.submissions(replay.BATCH)[0])
    wide = f"{len(large) // 1000} kB"
    return [
        Step("journal, entry of 200 B, one write for 100", ENTRIES,
             _appending(folder, small, group=ENTRIES), per="entry"),
        Step("journal, entry of 200 B, each written", ENTRIES,
             _appending(folder, small, group=1), per="entry"),
        Step(f"journal, entry of {wide}, each written", ENTRIES,
             _appending(folder, large, group=1), per="entry"),
        Step("journal, entry of 200 B, each written and synced", ENTRIES,
             _appending(folder, small, group=1, fsync=True), per="entry", waits=True),
        Step(f"journal, entry of {wide}, each written and synced", ENTRIES,
             _appending(folder, large, group=1, fsync=True), per="entry", waits=True),
        Step("history, 1,000 finished jobs at a time", jobs, lambda: _writing(folder, jobs)),
        Step("history, summed up", jobs, lambda: _summing(folder, jobs)),
    ]  # fmt: skip


def _appending(
    folder: Path, payload: bytes, *, group: int, fsync: bool = False
) -> Callable[[], Work]:
    def prepare() -> Work:
        home = folder / f"journal{next(_numbers)}"
        home.mkdir()
        files = SegmentFiles(OS_FILES, home, b"m" * 16, RecoveredLog(), SEGMENT_BYTES, fsync=fsync)
        files.begin([*encode_record(BASE, 1, 1)])

        def append() -> None:
            for index in range(2, ENTRIES + 2):
                files.append(JournalBatch(index, index, encode_record(ENTRY, index, 1, payload)))
                if index % group == 1 or group == 1:
                    files.sync()
            files.sync()

        return append

    return prepare


def _writing(folder: Path, jobs: int, store: HistoryDatabase | None = None) -> Work:
    """Prepare the work of writing finished jobs from effects into the history file."""
    store = store or HistoryDatabase(folder / f"history{next(_numbers)}.sqlite")
    state = replay.state_after(replay.submissions(jobs), replay.assignments(jobs))
    completed = replay.book(state, replay.completions(jobs))

    def write() -> None:
        for index, effects in enumerate(completed, 1):
            ended = FinishedBatch.of([(index, effects.jobs_finished)])
            store.write(ended, index, durable=False)

    return write


def _summing(folder: Path, jobs: int) -> Work:
    """Prepare the maintenance work that follows the writing of jobs."""
    path = folder / f"history{next(_numbers)}.sqlite"
    store = HistoryDatabase(path)
    _writing(folder, jobs, store)()
    merger = ChunkMerger(HistoryDatabase(path, cache_bytes=0), store, SPAN_MS_MAX)
    return lambda: deque(merger.steps(), maxlen=0)
