"""Tests that each sender's size limit is within its receiver's limit. Otherwise a message could be
refused forever.

`PAIRS` holds (sender's limit, receiver's limit), mostly in bytes. A character counts as
four bytes."""

import pytest

from cluster.api.http import forwarding
from cluster.api.workers import frame_codec
from cluster.consensus.network import message_format
from cluster.consensus.replication import replicator
from cluster.services.base.pagination import PAGE_BYTES_MAX
from cluster.services.jobs import output_limits
from cluster.services.workers import reports
from cluster.settings import Settings
from quorate.application.attempts import attempt_log_buffer, exception_reports
from quorate.clients import transport
from quorate.executors import command, http
from quorate.wire.frames import from_worker
from quorate.worker import large_output_store, report_queue
from quorate.worker import websocket_link as stream

SETTINGS = Settings()
TEXT = 4
ATTEMPT, NAME = 15, from_worker.LABEL_CHARACTERS_MAX + 2  # Maximum packed sizes.
RESULT = large_output_store.OUTPUT_BYTES_MAX + TEXT * (
    attempt_log_buffer.LOG_BYTES_MAX + exception_reports.MESSAGE_CHARS_MAX
)

PAIRS = {
    "jobs for a worker": (
        frame_codec.JOBS_BYTES_MAX + SETTINGS.payload_max_bytes,
        stream.FRAME_BYTES_MAX,
    ),
    "results of a worker": (
        TEXT * report_queue.FRAME_BYTES_MAX + RESULT,
        frame_codec.READ_BYTES_MAX,
    ),
    "what nodes pass on to the leader": (
        frame_codec.READ_BYTES_MAX,
        forwarding.FRAME_BYTES_MAX,
    ),
    "what nodes pass on to a worker": (
        stream.FRAME_BYTES_MAX,
        forwarding.FRAME_BYTES_MAX,
    ),
    "live log of a worker": (
        TEXT * (report_queue.FRAME_BYTES_MAX + attempt_log_buffer.LOG_BYTES_MAX),
        frame_codec.READ_BYTES_MAX,
    ),
    "a registration": (
        frame_codec.HELD_MAX * ATTEMPT + 11_000 * NAME,
        frame_codec.REGISTER_BYTES_MAX,
    ),
    "an output that the cluster looks into": (
        output_limits.CONSUMED_OUTPUT_BYTES_MAX,
        large_output_store.OUTPUT_BYTES_MAX,
    ),
    "one log": (attempt_log_buffer.LOG_BYTES_MAX, reports.LOG_CHARACTERS_MAX),
    "items in a frame of results": (
        report_queue.FRAME_BYTES_MAX // report_queue.ITEM_OVERHEAD_BYTES,
        from_worker.ITEMS.max_length,
    ),
    "a batch of the client": (
        transport.PART_BYTES_MAX + SETTINGS.payload_max_bytes,
        SETTINGS.request_max_bytes,
    ),
    "the answer that `http` keeps": (http.BODY_BYTES_MAX, SETTINGS.output_max_bytes),
    "what `command` keeps of two streams": (2 * command.TAIL_BYTES_MAX, SETTINGS.output_max_bytes),
    "log entries for a follower": (
        replicator.BATCH_BYTES + SETTINGS.request_max_bytes,
        message_format.FRAME_BYTES_MAX,
    ),
    "a page of jobs": (PAGE_BYTES_MAX + SETTINGS.payload_max_bytes, 64 << 20),
}


@pytest.mark.parametrize("pair", PAIRS)
def test_a_sender_stays_below_its_receiver(pair: str) -> None:
    sent, taken = PAIRS[pair]
    assert taken is not None
    assert sent <= taken
