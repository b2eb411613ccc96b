"""Collects the changes of a job's state, progress, log and chunks for one client."""

from collections.abc import Iterator
from typing import Any

from cluster.actors.node_parts import NodeParts
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.views import JobView
from cluster.services.access.decryption import decrypt_payload
from cluster.services.base.decoding import encode_json
from cluster.services.jobs.lookup_and_listing import describe_job
from cluster.services.jobs.merged_chunk_reader import MergedChunkReader
from cluster.services.jobs.single_jobs import log_texts
from quorate.wire.parsing.log_tail_diff import appended_text, end_cursor, text_after_cursor
from quorate.wire.parsing.stream_positions import StreamPosition

END = "end"
ATTEMPTS_IN_ID = 3  # An event id has the log positions of this many latest attempts.
DIGITS_MAX = 10


class JobEvents:
    """Tracks what one client has received about one job, and builds the next events. Each event id
    holds the client's position in the chunks and logs, so any node can resume the stream."""

    def __init__(self, node: NodeParts, view: JobView, last_id: str = "") -> None:
        self._node = node
        self._state: dict[str, Any] = {}
        self._progress: Any = None
        self._log_texts: dict[int, str] = {}
        self._log_positions: dict[int, str] = {}
        first, _, rest = last_id.partition("-")
        if first.startswith("p"):
            last_id = rest
        self._incarnation = node.raft.state.first_id_after_restore
        position = StreamPosition.parse(first)
        # A restored cluster gives the same positions to other chunks.
        self.is_position_lost = position is not None and position.incarnation != self._incarnation
        if position is None or self.is_position_lost:
            position = StreamPosition()
        self.chunks = MergedChunkReader(node, view, position, self._id_suffix)
        for each in last_id.split("-")[-ATTEMPTS_IN_ID:]:
            attempt, _, log_position = each.partition(".")
            if _is_number(attempt):
                self._log_positions[int(attempt)] = log_position
        self._first_unsent_attempt = min(
            self._log_positions, default=0
        )  # earlier logs were already sent

    def new_events(self, view: JobView) -> Iterator[bytes]:
        """Yields events for new state, progress and log text, and for the end of the job."""
        node = self._node
        job = describe_job(node, view)
        state = {name: getattr(job, name) for name in ("status", "reason", "attempt", "worker_id")}
        if state != self._state:
            self._state = state
            yield self.event("state", state)
        if job.progress is not None and job.progress != self._progress:
            self._progress = job.progress
            yield self.event("progress", job.progress)
        for attempt, text in sorted(log_texts(node, view).items()):
            if attempt in self._log_texts:
                new = appended_text(self._log_texts[attempt], text)
            elif attempt in self._log_positions:
                new = text_after_cursor(self._log_positions[attempt], text)
            else:
                new = text if attempt >= self._first_unsent_attempt else ""
            if text != self._log_texts.get(attempt):
                self._log_texts[attempt], self._log_positions[attempt] = text, end_cursor(text)
            if new := new.removeprefix("\n").removesuffix("\n"):
                yield self.event("log", {"attempt": attempt, "text": new})
        if lifecycle.is_finished(view.state):
            yield self.event("end", job)

    def _id_suffix(self) -> bytes:
        incarnation = b"r%d" % self._incarnation if self._incarnation else b""
        return incarnation + self._logs_in_id()

    def _logs_in_id(self) -> bytes:
        last = sorted(self._log_positions.items())[-ATTEMPTS_IN_ID:]
        return "".join(f"-{attempt}.{at}" for attempt, at in last).encode()

    def event(self, kind: str, data: Any) -> bytes:
        if kind == END:
            id_ = END.encode()
        elif (position := self.chunks.position) != StreamPosition():
            id_ = position.text() + self._id_suffix()
        else:
            id_ = self._logs_in_id()[1:] or b"0"
        # Payloads and outputs keep their sender's indentation, and a line break would end the data.
        line = decrypt_payload(self._node, encode_json(data)).translate(None, b"\r\n")
        return b"event: %b\nid: %b\ndata: %b\n\n" % (kind.encode(), id_, line)


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) < DIGITS_MAX
