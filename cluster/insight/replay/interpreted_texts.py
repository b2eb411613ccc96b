"""Lists the parts of texts that reducers interpret, which masking must keep.

A pattern matches a whole text. Its groups are private and are masked, and the rest is kept. So
outside its groups, a pattern may match only Quorate's own words, ids and unmasked names.
"""

import re

from msgspec import json

from cluster.machine.reducers.imports import receipts
from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import JobEnd
from cluster.machine.reducers.jobs.keys.in_order_and_debounce import DEBOUNCED_PREFIX
from cluster.machine.reducers.jobs.keys.repeatable_requests import OWNER_SEPARATOR
from cluster.machine.stored.durable.rows import CALL_TO_REPEAT
from cluster.machine.stored.jobs.lifecycle import STATUSES
from cluster.machine.stored.jobs.rows import RECEIPT_PREFIX
from cluster.machine.stored.jobs.tables.outbox_deduplication import NUMBERED_PREFIX
from cluster.machine.stored.workers import capability_labels as labels
from cluster.machine.stored.workers.tables.remembered_pools import POOL_LABEL
from quorate.wire.applications import VERSION_LABEL
from quorate.wire.contracts import ASSIGNED
from quorate.wire.durable import CANCELLATION_NAME, UNDOING_NAME
from quorate.wire.durable_values import HAS_UNDO, OF_CALL, SETTLES_KEY
from quorate.wire.frames import LACKS_SANDBOX, NO_RETRIES_LABEL, ONCE_LABEL
from quorate.wire.parsing.app_release_label import RELEASE_LABEL
from quorate.wire.parsing.encoded_attributes import (
    CACHE_KEY_SUFFIX,
    PER_RUN_TAGS,
    SENDER_TAG,
    TEMPLATE_TAG,
    WORKFLOW_TAG,
)
from quorate.wire.parsing.worker_price_label import PREEMPTIBLE_LABEL, PRICE_LABEL, REGULAR_PRICE


def _one_of(*texts: str) -> str:
    return f"(?:{'|'.join(map(re.escape, texts))})"


def _forms(*patterns: str) -> re.Pattern[str]:
    return re.compile("|".join(patterns), re.ASCII | re.DOTALL)


ANY_TEXT = _forms(
    _one_of(HAS_UNDO, OF_CALL, SETTLES_KEY),
    rf"{_one_of(*PER_RUN_TAGS, DEBOUNCED_PREFIX, receipts.PREFIX)}\d+",
    rf"{WORKFLOW_TAG}\d+/(.+)",
    rf"{TEMPLATE_TAG}(.+)@\d+",
    rf"{_one_of(RECEIPT_PREFIX, receipts.PREFIX, SENDER_TAG)}(.+)",
    rf"(.*){OWNER_SEPARATOR}\d+ \d+",
    rf"(.*){CACHE_KEY_SUFFIX}",
    rf"(.*);{ASSIGNED}",
)
LABEL_NAME = _forms(
    _one_of(*labels.HIDDEN, *labels.EXPLANATIONS, labels.LACKS_ALL_REPORTS, LACKS_SANDBOX),
    _one_of(VERSION_LABEL, RELEASE_LABEL, NO_RETRIES_LABEL),
    _one_of(POOL_LABEL, PREEMPTIBLE_LABEL, PRICE_LABEL, REGULAR_PRICE),
    rf"{_one_of(labels.VERSION_PREFIX, labels.GRAPHS_PREFIX)}(.+)",
)
# The values of these labels are tasks or a release, which are unmasked elsewhere too.
NAME_LABELS = (ONCE_LABEL, NO_RETRIES_LABEL, RELEASE_LABEL)
PRICE_LABELS = (PRICE_LABEL, REGULAR_PRICE)
# In other fields, the numbers of such texts may be private.
BY_FIELD = {
    "owner": _forms(
        r"(?:the calls and undos of )?job \d+",
        r"job \d+ at (?:its next attempt|(.+)) \(block \d+\)",
        r"job \d+ (.*)",
    ),
    "request_key": _forms(rf"{NUMBERED_PREFIX}(.+)\.\d+"),
}

# In a description of types, only the first group is kept: a kind, or the position of an entry.
TYPES_TOKEN = re.compile(
    r'(\["(?:event|list)"|(?<=[\[,])\d+(?=[\],]))|"(?:[^"\\]|\\.)*"|[^\[\],"]+'
)

JOURNAL_CONSTANTS = frozenset((CANCELLATION_NAME, UNDOING_NAME, CALL_TO_REPEAT))


def job_end_in(value: bytes) -> JobEnd | None:
    """Returns the outcome of a job, if `value` is exactly what the reducers write for one."""
    if not value.startswith(b'{"id":"') or b'"error_message":' not in value:
        return None
    try:
        end = json.decode(value, type=JobEnd)
    except ValueError, RecursionError:
        return None
    return end if end.status in STATUSES and json.encode(end) == value else None
