"""The history: each node's SQLite archive of finished jobs, which have left the replicated state.

Every node writes its own copy from the Raft log. The history itself is not replicated.

* `History` is the entry point. It buffers finished jobs and writes them in a background thread.
* `FinishedJob` is the row that readers get. If a job finished more than once, the row with the
  highest log index wins.
* `HistoryDatabase` is one SQLite connection. It stores rows in *chunks*, which are columnar blobs
  of many jobs. A chunk holds jobs of one *band*, a range of 4096 consecutive ids.
* A *gap* is a range of log entries whose finished jobs this node is missing. The `transfer` package
  fills gaps from peers.

Invariants: the event loop never waits for the disk, the Raft log is truncated only after its rows
are synced, and replaying a log entry adds no row twice.
"""

from cluster.history.background_writer import History
from cluster.history.record_types import FinishedJob, HistoryError, PastAttempt, ScheduleEventRecord

__all__ = ["FinishedJob", "History", "HistoryError", "PastAttempt", "ScheduleEventRecord"]
