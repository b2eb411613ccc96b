"""Makes the stored result of a Celery task the output of its job, so that the history keeps it.

A pool process stores the result as a record. The worker's main process, which completes the job,
never sees that value. It reports `[record name, fallback]` as the output instead.
"""

from contextlib import suppress

from msgspec import DecodeError, Raw

from cluster.actors.node_parts import NodeParts
from cluster.machine.reducers.broker.records import records_of
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.role_permissions import READ_QUEUE_PAYLOADS
from cluster.services.broker.common import may_use, name_prefix
from quorate.wire import decoders
from quorate.wire.frames.from_worker import DoneItem

_decode = decoders.decoder(tuple[str, Raw]).decode


def fill_in_outputs(node: NodeParts, items: list[DoneItem]) -> None:
    """Replaces each output by its final record, or by its fallback if none fits."""
    state, bytes_max = node.raft.state, node.settings.output_max_bytes
    table, owner = records_of(state), name_prefix()
    may_read = PRINCIPAL.get().may(READ_QUEUE_PAYLOADS)
    bytes_left = node.settings.request_max_bytes
    for item in items:
        with suppress(DecodeError, RecursionError):
            name, fallback = _decode(item.output or b"")
            item.output = bytes(fallback) if len(fallback) <= bytes_max else None
            is_readable = name and may_read and may_use([name])
            row = table.find(owner + name, state.now_ms) if is_readable else None
            if row is not None and row.is_final and len(row.payload) <= min(bytes_max, bytes_left):
                item.output = decrypt_payload(node, bytes(row.payload))
                bytes_left -= len(item.output)
