"""Reads and writes the attributes that are stored inside a job's payload, tags and unique key.

Released logs, histories and workers depend on these bytes, so they never change. No other module
may spell them out. Store a new attribute in a named field instead of adding an encoding.
"""

from collections.abc import Iterator, Sequence
from itertools import repeat
from operator import contains
from typing import NamedTuple

# -- payload: null and arguments -------------------------------------------------------------------
# JSON decoders ignore whitespace. A trailing space distinguishes an explicit null from an omitted
# payload, which matters to a task whose parameter has a default. Whitespace after the opening brace
# says whether an object is the function's only argument or its keyword arguments. The worker
# interprets an unmarked object by the signature of its function.

NO_PAYLOAD = b"null"
EXPLICIT_NULL = b"null "
SINGLE_ARGUMENT = b"{\t \t"  # this object is the one argument
NAMED_ARGUMENTS = b"{ \t "  # these are arguments by name
EVENT_ENVELOPE = b"{  \t"  # a rule or hook has written this object
ARGUMENT_MARKS = (SINGLE_ARGUMENT, NAMED_ARGUMENTS)
MARK_BYTES = 4


def mark_explicit_null(text: bytes) -> bytes:
    """Returns the stored form of a payload from a request, which marks an explicit null."""
    return EXPLICIT_NULL if text == NO_PAYLOAD else text


def with_argument_mark(text: bytes, mark: bytes) -> bytes:
    """Adds `mark` to an unmarked JSON object. Returns any other text unchanged."""
    is_plain = text[:1] == b"{" and text[:MARK_BYTES] not in ARGUMENT_MARKS
    return mark + text[1:] if is_plain else text


def argument_mark_of(text: bytes) -> bytes:
    """Returns the object's opening brace, together with its mark if it has one."""
    return text[:MARK_BYTES] if text.startswith((*ARGUMENT_MARKS, EVENT_ENVELOPE)) else b"{"


# -- payload: trace context ------------------------------------------------------------------------
# The trace context follows the JSON as spaces and tabs.

TRACEPARENT_PATTERN = r"^00-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}$(?!\n)"  # W3C Trace Context
TRACEPARENT_MARK = b"\t" * 8  # Starts the encoded trace. It has no meaning inside indented JSON.
BITS = 200
_SIZE = len(TRACEPARENT_MARK) + BITS
_TO_BLANKS = bytes.maketrans(b"01", b" \t")
_TO_BITS = bytes.maketrans(b" \t", b"01")


def with_traceparent(text: bytes, traceparent: str) -> bytes:
    """Returns the payload with the submitter's `traceparent` appended."""
    _, trace_id, span_id, flags = traceparent.split("-")
    bits = f"{int(trace_id + span_id + flags, 16):0{BITS}b}"
    return text + TRACEPARENT_MARK + bits.encode().translate(_TO_BLANKS)


def split_traceparent(text: bytes) -> tuple[bytes, str]:
    """Returns the original payload and its `traceparent`, which is empty if there is none."""
    blanks = text[-_SIZE:]
    if len(text) <= _SIZE or not blanks.startswith(TRACEPARENT_MARK) or blanks.strip(b" \t"):
        return text, ""
    ids = f"{int(blanks[len(TRACEPARENT_MARK) :].translate(_TO_BITS), 2):050x}"
    return text[:-_SIZE], f"00-{ids[:32]}-{ids[32:48]}-{ids[48:]}"


# -- tags ------------------------------------------------------------------------------------------
# The creator is a hidden tag. The other tags here are visible, so that users can list jobs by them.

_HIDDEN = "\x1e"  # Users' tags have only printable characters.
_CREATOR, _CALLER = f"{_HIDDEN}by=", "job "
HOOK_TAG, RULE_TAG, TEMPLATE_TAG = ORIGIN_TAGS = ("hook:", "rule:", "template:")
WORKFLOW_TAG = "workflow:"
SENDER_TAG = "sent-by-tenant:"  # on keyed work that a tenant's job submits outside its tenant
PER_RUN_TAGS = (WORKFLOW_TAG, _CREATOR + _CALLER)  # Each workflow and each caller has its own.


def creator_tags(creator: str | None) -> tuple[str, ...]:
    return (_CREATOR + creator,) if creator else ()


def split_creator(tags: tuple[str, ...]) -> tuple[tuple[str, ...], str | None]:
    """Returns the visible tags and the creator. A workflow's tags may follow the creator's."""
    for index in range(len(tags) - 1, -1, -1):
        if tags[index].startswith(_CREATOR):
            return tags[:index] + tags[index + 1 :], tags[index].removeprefix(_CREATOR)
    return tags, None


def is_created_by(tags: Sequence[str], wanted: str) -> bool:
    """Returns whether `wanted` is the creator, or the name or the id of the creator's API key."""
    creator = split_creator(tuple(tags))[1] or ""
    name, _, key_id = creator.rpartition(" (")
    return wanted == creator or (bool(name) and wanted in (name, key_id.removesuffix(")")))


def sender_in(tags: Sequence[str]) -> str:
    """Returns the tenant that a SENDER_TAG names, or ""."""
    return next((tag for tag in tags if tag.startswith(SENDER_TAG)), "").removeprefix(SENDER_TAG)


def have_different_senders(tags: Sequence[str], other_tags: Sequence[str]) -> bool:
    """Returns whether jobs of two tenants submitted the work, so that it shares no key."""
    return len({sender_in(tags), sender_in(other_tags)} - {""}) > 1


def printable_tag(tag: str) -> str:
    """Returns a tag for a report, which shows a creator as `by=NAME`."""
    return tag.removeprefix(_HIDDEN)


def caller_as_creator(job_id: int) -> str:
    """Returns the creator of the jobs that this job calls."""
    return f"{_CALLER}{job_id}"


def caller_in(tag: str) -> int:
    """Returns the id of the calling job that the tag names, or 0."""
    return _id_after(_CREATOR + _CALLER, tag)


def workflow_tag(workflow_id: int, step_id: str | None = None) -> str:
    return f"{WORKFLOW_TAG}{workflow_id}" + ("" if step_id is None else f"/{step_id}")


def step_in(tag: str) -> tuple[int, str] | None:
    """Returns the workflow id and the step that the tag names, or None."""
    head, slash, step = tag.partition("/")
    return (workflow_id, step) if slash and (workflow_id := _id_after(WORKFLOW_TAG, head)) else None


def templates_in(tags: Sequence[str]) -> list[str]:
    """Returns the templates that the tags name, as `name@version`."""
    return [tag.removeprefix(TEMPLATE_TAG) for tag in tags if tag.startswith(TEMPLATE_TAG)]


def _id_after(prefix: str, text: str) -> int:
    digits = text[len(prefix) :]
    return int(digits) if text.startswith(prefix) and digits.isascii() and digits.isdigit() else 0


# -- unique keys -----------------------------------------------------------------------------------
# The stored form is `[queue SCOPE_SEPARATOR] key [newline task] [CACHE_KEY_SUFFIX]`. Keys that an
# earlier release stored may have no task. The names of queues and tasks contain neither separator.

SCOPE_SEPARATOR = "\x1f"
CACHE_KEY_SUFFIX = "\n\ncache"


class UniqueKeyParts(NamedTuple):
    """A stored unique key. `key` is the text that was submitted, and `scope` is the queue within
    which it is unique, or "" for all queues."""

    key: str
    task: str
    scope: str = ""
    is_cache: bool = False

    @property
    def stored(self) -> str:
        text = queue_scoped_key(self.scope, self.key) if self.scope else self.key
        text = stored_key(text, self.task) if self.task else text
        return text + CACHE_KEY_SUFFIX if self.is_cache else text


def parse_unique_key(stored: str, queue: str) -> UniqueKeyParts:
    """Parses the stored key of a job in this queue."""
    scoped = key_without_task(stored)
    key, task = (
        unique_key_of(queue, scoped),
        stored.removesuffix(CACHE_KEY_SUFFIX)[len(scoped) + 1 :],
    )
    return UniqueKeyParts(key, task, "" if key == scoped else queue, is_cache_key(stored))


def given_key(queue: str, stored: str) -> str:
    """Returns `parse_unique_key(stored, queue).key`, with less work. For a job that was moved
    within its tenant, it also removes the scope of the job's first queue."""
    text = stored.removesuffix(CACHE_KEY_SUFFIX).rsplit("\n", 1)[0]
    if SCOPE_SEPARATOR not in text:
        return text
    scope, _, key = text.partition(SCOPE_SEPARATOR)
    return key if scope.partition(".")[0] == queue.partition(".")[0] else text


def stored_key(key: str, task: str) -> str:
    return f"{key}\n{task}"


def key_without_task(stored: str) -> str:
    return stored.removesuffix(CACHE_KEY_SUFFIX).rsplit("\n", 1)[0]


def queue_scoped_key(queue: str, key: str) -> str:
    return f"{queue}{SCOPE_SEPARATOR}{key}"


def private_key(queue: str, tenant: str, key: str) -> str:
    """Returns a tenant's own form of a key in a queue without a tenant. Its scope is no valid queue
    name, and `given_key` removes it."""
    return queue_scoped_key(f"{queue}.{_HIDDEN}{tenant}", key)


def without_private_scope(queue: str, tenant: str, key: str) -> str:
    """Returns a key without the scope that `private_key` gave it."""
    return key.removeprefix(private_key(queue, tenant, ""))


def unique_key_of(queue: str, scoped: str) -> str:
    """Returns a key without the scope that `queue_scoped_key` gave it."""
    return scoped.removeprefix(queue + SCOPE_SEPARATOR)


def key_forms(keys: Sequence[str]) -> Iterator[tuple[bool, bool]]:
    """Yields, for each stored key, whether it may have a scope and whether it may have a task."""
    has_scope = map(contains, keys, repeat(SCOPE_SEPARATOR))
    return zip(has_scope, map(contains, keys, repeat("\n")), strict=True)


def is_cache_key(stored: str) -> bool:
    return stored.endswith(CACHE_KEY_SUFFIX)
