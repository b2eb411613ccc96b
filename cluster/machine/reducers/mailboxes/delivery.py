"""Stores sent messages, delivers them to the waits of functions, and records what functions do with
a mailbox."""

from collections.abc import Container

from msgspec.structs import replace

from cluster.machine.base.command_results import Rejected, Result, Submitted
from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_14, LEVEL_15, LEVEL_19
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.commands import ON_CONFLICT_REPLACE, JobGroup, SubmitJobs
from cluster.machine.effects import Effects
from cluster.machine.reducers.attempts.failed_attempts import cancellation_reason, make_due_now
from cluster.machine.reducers.durable.wakeups import end_wait, may_expire, may_replay_early
from cluster.machine.reducers.jobs.keys.dead_holders import is_free
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import (
    find_prior_result,
    form_in_use,
    live_predecessor,
    remember_request,
)
from cluster.machine.reducers.jobs.links.dependencies_and_callbacks import submit_linked
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import NO_JOBS, State
from cluster.machine.stored.durable.commands import GiveBack, MailboxOperation, Publish, Reply
from cluster.machine.stored.durable.rows import RECEIVED, Function, Wait
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import SubmitLinked
from cluster.machine.stored.jobs.rows import KeySet, LinkedGroup
from cluster.machine.stored.mailboxes import tables as limits
from cluster.machine.stored.mailboxes.commands import SendMessage
from cluster.machine.stored.mailboxes.rows import ROW_BYTES, Mailbox, Message, Published
from cluster.machine.stored.mailboxes.tables import TOPIC_PREFIX
from cluster.machine.stored.workers.capability_labels import TYPES_LABEL
from cluster.machine.tables import Job


def state_signal(job_id: int) -> int:
    """Return the negated job id, which in `Effects.others_ended` means that the job's function has
    changed its published state."""
    return -job_id


def mailbox_of(state: State, job_id: int) -> Mailbox | None:
    """Return the mailbox of a live job, or None. Cancel its expiry if an undo restored the job."""
    table = state.tables.mailboxes
    mailbox = table.by_job.get(job_id)
    if mailbox is not None and mailbox.expires_ms:
        table.set_expiry(mailbox, 0)
    return mailbox


def open_mailbox(state: State, job_id: int, queue: str) -> Mailbox:
    """Return the mailbox of a live job, creating it if necessary."""
    mailbox = mailbox_of(state, job_id)
    if mailbox is None:
        mailbox = Mailbox(
            job_id=job_id,
            queue=queue,
            tenant=prefix_owner(queue),
            unread={},
            received={},
            published={},
        )
        state.tables.mailboxes.put(mailbox)
    return mailbox


def mailbox_limit_refusal(
    state: State, mailbox: Mailbox | None, queue: str, size: int, factor: int = 1
) -> Rejected | None:
    """Return why the mailbox cannot grow by this size, or None. `factor` multiplies the limits."""
    if mailbox is not None and mailbox.size + size > factor * limits.MAILBOX_BYTES_MAX:
        return Rejected.MAILBOX_FULL
    tenant, size = (
        (prefix_owner(queue), size + ROW_BYTES) if mailbox is None else (mailbox.tenant, size)
    )
    limit, share = factor * limits.BYTES_MAX, factor * limits.BYTES_SHARE
    usage = state.tables.mailboxes.live_bytes
    if size > 0 and not usage.has_room(state, tenant, size, limit=limit, share=share):
        return Rejected.MAILBOXES_FULL
    return None


def is_receive(wait: Wait) -> bool:
    return bool(wait.events) and wait.events[0].startswith(TOPIC_PREFIX)


def deliver(state: State, job_id: int, effects: Effects) -> None:
    """Gives each open receive of a live job the oldest unread message of its topics."""
    row = state.tables.functions.find(job_id)
    if row is not None:
        for wait in row.waits:
            if is_receive(wait) and (not wait.due_ms or state.now_ms < wait.due_ms):
                receive(state, row, wait, effects)


def receive(state: State, row: Function, wait: Wait, effects: Effects) -> None:
    """Ends the wait with the oldest unread message of its topics, if there is one."""
    topics = {name.removeprefix(TOPIC_PREFIX): name for name in wait.events}
    if (message := take_message(state, row.job_id, topics)) is not None:
        name = topics[message.topic]
        end_wait(
            state,
            row,
            wait,
            RECEIVED,
            message.payload,
            effects,
            name,
            message.id,
            message.sent_by,
            message.payload_types,
        )


def take_message(state: State, job_id: int, topics: Container[str]) -> Message | None:
    """Marks the oldest unread message of these topics as received."""
    mailbox = mailbox_of(state, job_id)
    if mailbox is None:
        return None
    message = next((each for each in mailbox.unread.values() if each.topic in topics), None)
    if message is not None:
        state.tables.mailboxes.mark_received(mailbox, message, state.now_ms)
    return message


def apply_move(state: State, job: Job, move: MailboxOperation, effects: Effects) -> Rejected | int:
    """Apply a mailbox move and return 0, or the rejection. These moves are idempotent."""
    if state.level < LEVEL_12:
        return Rejected.UNDECODABLE
    if isinstance(move, Reply):
        return _reply(state, job, move, effects)
    if isinstance(move, Publish):
        return _publish(state, job, move, effects)
    if isinstance(move, GiveBack):
        _note_unclaimed(state, job, move.message_id)
    else:
        open_mailbox(state, job.id, job.spec_row.spec.queue).is_closed = True
    return 0


def _note_unclaimed(state: State, job: Job, message_id: int) -> None:
    mailbox = mailbox_of(state, job.id)
    if mailbox is not None and not message_id:
        mailbox.unclaimed = ()
    elif mailbox is not None and message_id in mailbox.received:
        earlier = mailbox.unclaimed if mailbox.unclaimed_attempt == job.attempt else ()
        mailbox.unclaimed, mailbox.unclaimed_attempt = (
            tuple(sorted({*earlier, message_id})),
            job.attempt,
        )


def _reply(state: State, job: Job, move: Reply, effects: Effects) -> Rejected | int:
    mailbox = mailbox_of(state, job.id)
    old = None if mailbox is None else mailbox.received.get(move.message_id)
    if mailbox is None or old is None:
        return 0  # Nobody can ask for this reply any more.
    new = replace(
        old,
        reply=move.value,
        reply_types=move.types,
        is_rejected=move.rejects,
        replied_ms=max(state.now_ms, 1),
    )
    if rejection := mailbox_limit_refusal(
        state, mailbox, mailbox.queue, new.size - old.size, limits.HEADROOM_FACTOR
    ):
        return rejection
    mailbox.received[new.id] = new
    state.tables.mailboxes.grow(mailbox, new.size - old.size)
    effects.others_ended.append(new.id)
    return 0


def _publish(state: State, job: Job, move: Publish, effects: Effects) -> Rejected | int:
    mailbox, queue = mailbox_of(state, job.id), job.spec_row.spec.queue
    new = Published(move.name, move.value, state.now_ms, move.types)
    old = None if mailbox is None else mailbox.published.get(move.name)
    if mailbox is not None and old is None and len(mailbox.published) >= limits.STATE_NAMES_MAX:
        return Rejected.TOO_MANY_STATES
    growth = new.size - (0 if old is None else old.size)
    if rejection := mailbox_limit_refusal(state, mailbox, queue, growth, limits.HEADROOM_FACTOR):
        return rejection
    mailbox = open_mailbox(state, job.id, queue)
    mailbox.published[new.name] = new
    state.tables.mailboxes.grow(mailbox, growth)
    effects.others_ended.append(state_signal(job.id))
    return 0


def reset_for_restart(state: State, job: Job) -> None:
    """Reset the mailbox of a function that restarts with an empty journal (continue-as-new).

    Received messages are dropped, unless a sender may still ask for the reply. Unread messages and
    the published state stay, and the mailbox is open again.
    """
    mailbox = mailbox_of(state, job.id)
    if mailbox is None:
        return
    state.tables.mailboxes.release_unclaimed(mailbox, job.attempt)
    mailbox.is_closed = False
    if mailbox.received and state.level >= LEVEL_19:
        mailbox.has_received = True
    for message in [each for each in mailbox.received.values() if not _is_awaited(state, each)]:
        del mailbox.received[message.id]
        state.tables.mailboxes.grow(mailbox, -message.size)


def _is_awaited(state: State, message: Message) -> bool:
    if not message.expects_reply:
        return False
    if message.replied_ms:
        return state.now_ms < message.replied_ms + limits.REPLIED_KEPT_MS
    return state.now_ms < message.received_ms + limits.UNANSWERED_KEPT_MS


# -- sending ---------------------------------------------------------------------------------------
# Applies `SendMessage`: stores a message, and first submits its recipient job if necessary.


@reduces(SendMessage)
def send_message(state: State, command: SendMessage, effects: Effects) -> Result:
    """Store and deliver a message. A rejected command changes nothing and creates no job."""
    request = SubmitJobs([], command.request_key, command.fingerprint, command.request_ttl_ms)
    if command.request_key and (earlier_result := find_prior_result(state, request)) is not None:
        return earlier_result
    job_id = recipient(state, command.groups[0]) if command.groups else command.job_id
    is_new = bool(command.groups) and not job_id
    unsent = command.message(0, 0)
    if is_new:
        rejection = mailbox_limit_refusal(state, None, command.queue, unsent.size)
    else:
        rejection = why_not_deliverable(state, job_id, command.queue, unsent)
    if rejection:
        return rejection
    if is_new:
        job_id = _create_recipient(state, command, effects)
        if isinstance(job_id, Rejected):
            return job_id
    mailbox = open_mailbox(state, job_id, command.queue)
    message = command.message(state.next_job_id, state.now_ms)
    state.next_job_id += 1
    state.tables.mailboxes.add_unread(mailbox, [message])
    deliver(state, job_id, effects)
    if state.level >= LEVEL_14 and message.id in mailbox.unread:
        _replay_for_new_topic(state, mailbox, message, effects)
    result = Submitted(job_id, int(is_new), [job_id, message.id])
    if command.request_key:
        remember_request(state, request, result)
    return result


def _replay_for_new_topic(
    state: State, mailbox: Mailbox, message: Message, effects: Effects
) -> None:
    """Wake a function for a message that a new release may want: the first unread one of its
    topic, or any since a deploy."""
    job = state.tables.jobs.row(mailbox.job_id)
    if job is None or not may_replay_early(state, job) or may_expire(job):
        return
    first = next(each for each in mailbox.unread.values() if each.topic == message.topic)
    if first is message or (state.level >= LEVEL_15 and _has_missed_deploy(state, job.id)):
        make_due_now(state, state.mutable_job(job.id) or job, effects)


def _has_missed_deploy(state: State, job_id: int) -> bool:
    left_ms = state.tables.functions.by_job[job_id].left_ms
    applications = state.tables.applications.rows()
    return any(row.deploys and row.deploys[-1].at_ms >= left_ms for row in applications)


def recipient(state: State, group: JobGroup) -> int:
    """Return the job that gets messages for the group's key, or 0 if a new job is to be created.

    With ON_CONFLICT_REPLACE, a job that has completed gives its key up. A dead letter that keeps
    its key does not, because it may have unread messages for its retry.
    """
    tables = state.tables
    if not group.unique_keys:
        return 0
    unique_record = tables.uniques.get(form_in_use(state, group.spec.queue, group.unique_keys[0]))
    if unique_record is None or is_free(state, unique_record):
        return 0
    has_ended = unique_record.job_id not in tables.jobs and unique_record.job_id not in tables.dead
    if has_ended and group.on_conflict == ON_CONFLICT_REPLACE:
        return 0
    return addressee(state, unique_record.job_id)


def addressee(state: State, holder_id: int) -> int:
    """Return the job that gets the messages for a holder's key. While a debounced or replacing job
    waits for a job that has begun, that job gets them, unless it takes no more messages."""
    tables = state.tables
    row, holder = tables.dependents.of(holder_id), tables.jobs.get(holder_id)
    if row is None or not row.supersedes or holder is None or holder.extra is None:
        return holder_id
    begun = tables.jobs.get(live_predecessor(state, holder.extra.unique_key, holder_id))
    if begun is None or _is_closed(state, begun):
        return holder_id
    return begun.id


def _is_closed(state: State, job: Job) -> bool:
    mailbox = state.tables.mailboxes.by_job.get(job.id)
    return (mailbox is not None and mailbox.is_closed) or cancellation_reason(
        state, job
    ) is not None


def would_lose_types(state: State, job_id: int, message: Message) -> bool:
    """Return whether the job's running attempt would read the message without its types. The leader
    gives later attempts only to workers that restore them."""
    job = state.tables.jobs.get(job_id) if message.payload_types else None
    if job is None or job.state != lifecycle.RUNNING:
        return False
    worker = state.tables.workers.get(job.worker_id)
    return worker is not None and TYPES_LABEL not in worker.spec.labels


def why_not_deliverable(state: State, job_id: int, queue: str, message: Message) -> Rejected | None:
    """Return why an existing job cannot take this message, or None."""
    job = state.tables.jobs.get(job_id)
    if job is None:
        return Rejected.FINISHED if 0 < job_id < state.next_job_id else Rejected.UNKNOWN_JOB
    if prefix_owner(job.spec_row.spec.queue) != prefix_owner(queue):
        return Rejected.STALE_VERSION  # The payload may be encrypted for another tenant.
    mailbox = mailbox_of(state, job_id)
    if _is_closed(state, job):
        return Rejected.MAILBOX_CLOSED
    if mailbox is not None and len(mailbox.unread) >= limits.UNREAD_MAX:
        return Rejected.MAILBOX_FULL
    if would_lose_types(state, job_id, message):
        return Rejected.LACKS_TYPES
    return mailbox_limit_refusal(state, mailbox, queue, message.size)


def _create_recipient(state: State, command: SendMessage, effects: Effects) -> int | Rejected:
    """Submit the recipient job and return its id. No live job may hold its unique key."""
    (group,) = command.groups
    if len(group.payloads) != 1 or group.depends_on or group.on_conflict > ON_CONFLICT_REPLACE:
        return Rejected.UNDECODABLE  # The API proposes no such command.
    return submit_recipient(state, group, command.keys, command.notes, effects)


def submit_recipient(
    state: State, group: LinkedGroup, keys: KeySet | None, notes: bytes, effects: Effects
) -> int:
    """Submit the group's only job, for which `recipient` has returned 0, and return its id."""
    result = run_to_end(submit_linked(state, SubmitLinked([group]), effects))
    state.new_jobs, state.submitted = NO_JOBS, None
    assert isinstance(result, Submitted)
    if notes:
        state.tables.job_notes.put(result.first, notes)
    if keys is not None:
        state.tables.job_keys.put(result.first, keys)
    return result.first
