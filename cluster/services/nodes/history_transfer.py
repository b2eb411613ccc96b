"""Reports the gaps in a node's job history, and reads chunks of it for peers."""

from collections.abc import Sequence

from msgspec import Struct

from cluster.actors.node_parts import NodeParts
from cluster.history.step_journals import Buffer
from cluster.history.transfer.fsynced_history_range import durable_range
from cluster.history.transfer.gaps import LogCursor
from cluster.history.transfer.send_and_receive_thread import HistoryBusyError, RangeMissingError
from cluster.services.base.errors import ProblemError
from cluster.services.base.times import time_field
from quorate.wire.base import Time


class LackAnswer(Struct):
    """A gap: this node lacks some jobs that finished in the log entries from `first_index` to
    `last_index`. All those jobs finished at or before `until`."""

    first_index: int
    last_index: int
    until: Time | None


class HistoryAnswer(Struct):
    """The state of this node's job history. It is complete up to the log entry `complete_to`,
    except for the gaps in `lacks`. Jobs that finished before `kept_from` may have been pruned.
    `activity` is complete, waiting (for the next try), fetching (from `source`), or unavailable (no
    member has the missing jobs). If a lack of disk space has shortened the retention,
    `successes_kept_seconds` and `failures_kept_seconds` say how far back the history is whole."""

    node_id: str
    cluster_id: str
    complete: bool
    activity: str
    complete_to: int
    kept_from: Time | None
    lacks: list[LackAnswer]
    source: str | None
    rows_fetched: int
    bytes_fetched: int
    pieces_fetched: int
    pieces_refused: int
    last_error: str | None
    successes_kept_seconds: float | None = None
    failures_kept_seconds: float | None = None


async def history_status(node: NodeParts) -> HistoryAnswer:
    history, fetcher = node.history, node.fetcher
    stored_range = await durable_range(history, node.raft.applied_index)
    counts = history.exchange.counts
    successes_ms, failures_ms = history.retention_reached_ms()
    return HistoryAnswer(
        node_id=node.raft.node_id,
        cluster_id=fetcher.cluster_id,
        complete=history.is_complete and not stored_range.gaps,
        activity=fetcher.activity,
        complete_to=stored_range.complete_to,
        kept_from=time_field(stored_range.pruned_ms),
        lacks=[
            LackAnswer(gap.first_index, gap.last_index, time_field(gap.until_ms))
            for gap in stored_range.gaps
        ],
        source=fetcher.source_id or None,
        rows_fetched=counts["rows_fetched"],
        bytes_fetched=counts["bytes_fetched"],
        pieces_fetched=fetcher.counts["pieces_fetched"],
        pieces_refused=fetcher.counts["pieces_refused"],
        last_error=fetcher.last_error or None,
        successes_kept_seconds=successes_ms / 1000 or None,
        failures_kept_seconds=failures_ms / 1000 or None,
    )


async def read_chunk(
    node: NodeParts, start: LogCursor, last_index: int, since_ms: int
) -> Sequence[Buffer]:
    """Returns the next chunk of the history for a peer that lacks it."""
    try:
        return await node.history.exchange.next_message(
            node.fetcher.transfer_codec(), start, last_index, since_ms
        )
    except RangeMissingError as error:
        raise ProblemError("history_lacking", str(error)) from None
    except HistoryBusyError as error:
        raise ProblemError("overloaded", str(error)) from None
