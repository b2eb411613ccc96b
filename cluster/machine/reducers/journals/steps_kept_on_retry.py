"""Decides which step records a durable function keeps when a user retries its job.

`--failed-steps keep` with `--from` gives up an unfinished undo, and its step then counts as not
undone. `--failed-steps force` includes `repeat`, and keeps random values unless all steps run
again.
"""

from collections.abc import Container, Iterator, Mapping, Sequence
from itertools import accumulate, compress, dropwhile

from msgspec import Raw, json
from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_14, LEVEL_15, LEVEL_18
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import free_unique
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import Begin
from cluster.machine.stored.durable.rows import (
    CALL_TO_REPEAT,
    CANCELLED,
    COMPLETED,
    ENDED,
    ENDING_MARK,
    FAILED,
    FAILURE_KINDS,
    JOB_UNSUCCESSFUL,
    KEEP,
    KEY_MARK,
    KEYLESS_MARK,
    KEYLESS_UNDO_MARK,
    LARGE_VALUE_BYTES,
    LASTING_MARK,
    NO_KEY_READ_MARKS,
    RANDOM_MARK,
    REFUSE,
    REPAIRED_MARK,
    REPEAT,
    RESULT_MARKS,
    TRIED,
    UNDO_MARKS,
    UNDONE_MARK,
    Called,
    Caller,
    Declaration,
    Function,
    Record,
    Repair,
    Repeated,
    Trim,
)
from cluster.machine.stored.mailboxes.tables import TOPIC_PREFIX
from quorate.wire.durable_values import HAS_UNDO, RepeatState

REPEATED_MAX = 50  # A retry of more steps leaves all later records unchecked.


def has_begun(state: State, job_id: int) -> bool:
    """Return whether the job's function has begun. It then counts as running, also while it
    sleeps."""
    row = state.tables.functions.find(job_id)
    if row is None or state.level < LEVEL_12:
        return False
    if row.records and all(map(is_lasting, row.records)):
        return job_id in state.tables.functions.declarations.by_job  # Any job may save arguments.
    return bool(row.records or row.waits or row.attempt)


def records_before_last_step(row: Function) -> int:
    """Return how many records had been saved when the last completed step or call began."""
    completed = (each for each in row.records if each.kind in (COMPLETED, ENDED))
    steps = (
        each for each in completed if not (is_undone(each) or is_key_use(each) or is_lasting(each))
    )
    return max((each.began for each in steps), default=0)


def records_before_first_key(row: Function) -> int:
    """Return how many records precede the first work that may have used an idempotency key. Work
    without a key has its effect again when it is repeated, so its compensation does no harm."""
    keyless_calls = {each.name for each in (row.call_seeds or {}).values() if each.is_keyless}
    for number in range((row.repair or Repair()).keyless_count, len(row.records)):
        record = row.records[number]
        has_no_key = record.event_number in NO_KEY_READ_MARKS or record.name in keyless_calls
        if has_no_key and record.attempt:  # A clone does not repeat what it has taken over.
            continue
        if is_work(record) or is_random(record) or record.kind == JOB_UNSUCCESSFUL:
            return number
    return len(row.records)


def is_keyless(row: Function) -> bool:
    return records_before_first_key(row) == len(row.records)


def records_before_compensation(row: Function, *, keeps_steps: bool) -> int:
    """Return how many records a replay with a new payload may safely leave out. A later step may
    have compensated for work that is kept, or that an old key would not repeat."""
    first = 0 if keeps_steps else records_before_first_key(row)
    steps = [n for n in range(first, len(row.records)) if is_work(row.records[n])]
    earlier = {each.name for each in row.records[: steps[0] + 1] if is_work(each)} if steps else ()
    later = (n for n in steps if row.records[n].name not in earlier)
    return next(later, len(row.records))


def records_before_unknown_outcome(row: Function) -> int:
    """Return how many records precede the first try that has used its key and got no result."""
    tries = (n for n, each in enumerate(row.records) if each.kind == COMPLETED and is_key_use(each))
    return next(tries, len(row.records))


def is_work(record: Record) -> bool:
    return record.is_result or is_key_use(record)


def is_standing_call(record: Record) -> bool:
    """Return whether the job has made this call itself, and the call was not undone."""
    return record.kind == ENDED and record.attempt > 0 and not is_undone(record)


def calls_without_seeds(row: Function) -> list[Record]:
    """Return the calls that completed before feature level 15, or whose job was another's."""
    seeded = {each.name for each in (row.call_seeds or {}).values()}
    return [each for each in row.records if is_standing_call(each) and each.name not in seeded]


def is_key_use(record: Record) -> bool:
    return record.kind in (COMPLETED, TRIED) and record.event_number == KEY_MARK


def is_lasting(record: Record) -> bool:
    return record.kind == COMPLETED and record.event_number == LASTING_MARK


def mark_undone(state: State, job_id: int, names: Container[bytes]) -> None:
    """Mark these calls as undone. A retry makes them again, unless it continues the clean-up of a
    cancelled job."""
    table = state.tables.functions
    if (row := table.find(job_id)) is not None:
        records = tuple(
            replace(each, event_number=UNDONE_MARK)
            if each.kind == ENDED and each.name in names
            else each
            for each in row.records
        )
        table.put_records(row, records)


def is_undo(record: Record) -> bool:
    return record.kind in (COMPLETED, FAILED, TRIED) and record.event_number in UNDO_MARKS


def has_unfinished_undo(row: Function) -> bool:
    """Return whether an undo has failed, or the job has ended between two of its tries."""
    undos = [*filter(is_undo, row.records)]
    if any(each.kind == FAILED for each in undos):
        return True
    return bool(undos) and undos[-1].kind == TRIED and undos[-1] is row.records[-1]


def may_owe_undos(row: Function) -> bool:
    """Return whether more steps with an undo may have completed than undos have ended. Names may be
    encrypted, so the records are counted."""
    begun = 0
    completed = 0
    ended_undos = 0
    for record in row.records:
        if record.is_note and record.event == HAS_UNDO:
            begun += 1
        elif record.has_effect:
            completed = min(completed + 1, begun)
        elif is_undo(record) and record.kind != TRIED:
            ended_undos += 1
    return completed > ended_undos


def is_failure(record: Record) -> bool:
    """A cancellation counts if it only started the clean-up for a failure, such as lost workers."""
    is_clean_up = record.kind == CANCELLED and bool(record.event)
    return is_clean_up or record.kind in (FAILED, JOB_UNSUCCESSFUL)


def is_cancelled(row: Function) -> bool:
    """Return whether a retry can only continue the function's clean-up."""
    record = row.cancellation()
    return record is not None and not is_failure(record)


def is_repaired(record: Record) -> bool:
    return record.kind == ENDED and record.event_number == REPAIRED_MARK


def is_undone(record: Record) -> bool:
    return record.kind == ENDED and record.event_number == UNDONE_MARK


def trim_for_retry(
    state: State, job_id: int, keep_count: int | None = None, *, has_new_payload: bool = False
) -> bool:
    """Trim a function's records as `plan_trim` says. Return whether the job has a function."""
    row = state.tables.functions.find(job_id)
    if row is None:
        return False
    if has_new_payload and state.level < LEVEL_15:
        state.tables.callers.forget_failed(job_id)
    apply_trim(state, row, plan_trim(state, row, keep_count, has_new_payload=has_new_payload))
    return True


def apply_trim(state: State, row: Function, trim: Trim) -> None:
    """Carry out a decision. This function has no rules of its own."""
    table = state.tables.functions
    table.close_all(row.job_id)
    if (caller := state.tables.callers.find(row.job_id)) is not None:
        for job_id in filter(caller.calls.__contains__, trim.received_calls):
            caller.calls[job_id] = replace(caller.calls[job_id], has_failed=False)
        for job_id in filter(caller.calls.__contains__, trim.calls_with_new_inputs):
            caller.calls[job_id] = replace(caller.calls[job_id], has_new_inputs=True)
        for job_id in filter(caller.calls.__contains__, trim.dropped_calls):
            drop_failed_call(state, caller, job_id)
    dropped = {*trim.dropped}
    keep_mask = [n not in dropped for n in range(len(row.records))]
    records = [trim.replaced.get(n, each) for n, each in enumerate(row.records)]
    row.event_positions = _rewound_positions(row, keep_mask)
    state.tables.mailboxes.rewind(row.job_id, records, keep_mask)
    kept = _filter_records(records, keep_mask)
    if state.level >= LEVEL_18 and _repeats_work(row.records, kept):
        job_keys = state.tables.job_keys
        job_keys.charges.begin_run(row.job_id, job_keys.of(row.job_id))
    table.put_records(row, kept)
    table.declarations.restart(row)
    row.repair = trim.repair
    row.call_seeds = dict(trim.call_seeds or {}) or None
    row.cancelled_waits = ()
    row.restarts += 1
    row.away = 0
    if (job := state.tables.jobs.get(row.job_id)) is not None:
        job.spec_row.queue.suspended.discard(job.id)


def _repeats_work(before: Sequence[Record], kept: Sequence[Record]) -> bool:
    """Return whether a retry discards or has undone a step or call that this job has completed."""

    def count_own_results(records: Sequence[Record]) -> int:
        return sum(each.is_result for each in records if each.attempt)

    has_undone_step = any(is_completed_undo(each) for each in kept if each.attempt)
    return has_undone_step or count_own_results(kept) < count_own_results(before)


def plan_trim(
    state: State,
    function: Function,
    keep_count: int | None = None,
    *,
    has_new_payload: bool = False,
    keeps_steps: bool = False,
    failed_steps: int = REPEAT,
    new_keys: Sequence[int] | None = None,
    keeps_round: bool = False,
    declaration: Declaration | None = None,
) -> Trim:
    """Decide what a retry does to a function, and change nothing.

    With `keep_count`, keep that many records. Otherwise keep all records except failures. With
    KEEP, failures that other steps have followed stay too. Calls that were undone stay only
    together with a cancellation. With REFUSE, a function with an unfinished undo loses only the
    failures of its undos, so that the retry finishes them. A new payload drops the results too,
    unless `keeps_steps`. From feature level 15 on, their steps keep their keys.

    With `keep_count`, `new_keys` has the indexes of the key uses and failed calls that start
    afresh. None means all of them. With `keeps_round`, only steps that lose a record get new keys.
    `declaration` is that of a function which is not in the state.
    """
    row = replace(function)
    calls = calls_of(state, row)
    trim = Trim()
    drop_all = has_new_payload and not keeps_steps
    is_plain = keep_count is None and not drop_all
    has_lasting_keys = state.level >= LEVEL_15
    reruns = has_lasting_keys and drop_all and keep_count is None
    if drop_all and not has_lasting_keys:
        new_keys = None
    keyless_count = records_before_first_key(row)
    finishes_undos = is_plain and (
        (failed_steps == REFUSE and has_unfinished_undo(row))
        or (has_lasting_keys and _is_cancelled_after_failure(row))
    )
    if finishes_undos:
        keep_mask = [each.kind == COMPLETED or not is_undo(each) for each in row.records]
    elif is_plain:
        keep_mask = _without_failures(row, failed_steps)
    else:
        keep_mask = _prepare_rerun(row) if reruns else _first_records(row, keep_count)
    _forget_call_seeds(row, len(row.records) if keep_count is None else keep_count)
    only_cleans_up = finishes_undos or any(
        each.kind == CANCELLED for each in compress(row.records, keep_mask)
    )
    if not only_cleans_up:
        keep_mask = [keep_mask[n] and not is_undone(each) for n, each in enumerate(row.records)]
    if state.level >= LEVEL_14:
        renewed = set() if is_plain or reruns else _renewed(row, keep_mask, new_keys)
        if keeps_round:
            row.records = tuple(_with_new_keys(row, keep_mask))
        keep_mask = [
            n not in renewed and (keep_mask[n] or is_key_use(each) or is_lasting(each))
            for n, each in enumerate(row.records)
        ]
        repeated = {each.name for n, each in enumerate(row.records) if n in renewed}
        trim = _forget_calls(state, row, repeated, drop_all=drop_all and not has_lasting_keys)
        if not only_cleans_up:
            trim = replace(trim, calls_with_new_inputs=_with_new_inputs(calls, row, keep_mask))
        old = row.repair or Repair()
        keeps_keys = is_plain or reruns or keeps_round
        rewinds = has_lasting_keys and not is_plain
        row.repair = replace(
            _repair_of(row, keep_mask, keeps_keys=keeps_keys, rewinds=rewinds),
            kept_count=old.kept_count if finishes_undos else sum(keep_mask),
            half_done=old.half_done if is_plain else (),
            call_undos=tuple(each for each in old.call_undos if each.job_id in state.tables.jobs),
        )
        if has_lasting_keys:
            _note_key_rounds(row, old)
            row.note_repair(
                keeps_steps=not reruns if has_new_payload else old.keeps_steps,
                keyless_count=sum(keep_mask[:keyless_count]),
            )
            drops_work = keep_count is not None and keep_count < len(row.records)
            if has_new_payload or (drops_work and _keeps_begun_step(row, keep_mask)):
                is_chosen = keep_count is not None or failed_steps == REPEAT
                declarations = state.tables.functions.declarations.by_job
                declaration = declaration or declarations.get(row.job_id)
                _allow_another_path(row, declaration, sum(keep_mask), is_chosen=is_chosen)
    return replace(
        trim,
        dropped=tuple(n for n, is_kept in enumerate(keep_mask) if not is_kept),
        replaced={n: each for n, each in enumerate(row.records) if each is not function.records[n]},
        repair=row.repair,
        call_seeds=row.call_seeds,
    )


def calls_of(state: State, row: Function) -> Mapping[int, Called]:
    caller = state.tables.callers.find(row.job_id)
    return {} if caller is None else caller.calls


def is_random(record: Record) -> bool:
    return record.kind == COMPLETED and record.event_number == RANDOM_MARK


def _keeps_begun_step(row: Function, keep_mask: Sequence[bool]) -> bool:
    return any(map(is_key_use, compress(row.records, keep_mask)))


def _without_failures(row: Function, failed_steps: int) -> list[bool]:
    handled_records = records_before_last_step(row) if failed_steps == KEEP else 0
    keep_mask = [
        each.kind not in FAILURE_KINDS or (n < handled_records and each.kind != TRIED)
        for n, each in enumerate(row.records)
    ]
    if failed_steps != KEEP:
        _drop_clean_up(row, keep_mask)
    return keep_mask


def _first_records(row: Function, count: int | None) -> list[bool]:
    """Earlier failures stay, because they have decided the path. None keeps nothing at all."""
    return [
        count is not None and ((n < count and each.kind != TRIED) or is_completed_undo(each))
        for n, each in enumerate(row.records)
    ]


def spent_random_values(row: Function, keep_count: int | None = None) -> list[int]:
    """Return the indexes of the random values among the first `keep_count` records that may have
    been the idempotency key of undone work."""
    keyed_calls = {each.name for each in (row.call_seeds or {}).values() if each.has_own_keys}
    last_keyless_step = 0
    last_undone = 0
    for number, record in enumerate(row.records):
        if record.kind == COMPLETED and record.event_number == KEYLESS_MARK:
            last_keyless_step = number
        elif record.kind == COMPLETED and record.event_number == KEYLESS_UNDO_MARK:
            last_undone = number
        elif is_completed_undo(record):
            last_undone = max(last_undone, last_keyless_step)
        elif is_undone(record) and record.name not in keyed_calls:
            last_undone = number
    return [n for n, each in enumerate(row.records[:last_undone][:keep_count]) if is_random(each)]


def _prepare_rerun(row: Function) -> list[bool]:
    """Make all steps run again, and return which records to keep. A random value may serve as an
    idempotency key, so it stays unless its work was undone."""
    spent_values = {*spent_random_values(row)}
    row.records = tuple(_without_results(row))
    keep_mask = _first_records(row, _count_taken_over(row))
    return [
        n not in spent_values if is_random(each) else keep_mask[n]
        for n, each in enumerate(row.records)
    ]


def _is_cancelled_after_failure(row: Function) -> bool:
    """Return whether the job was cancelled while it ran its undos. Only those may run again."""
    has_failed = any(
        each.kind == FAILED and each.event_number == ENDING_MARK for each in row.records
    )
    if not (has_failed and is_cancelled(row) and any(map(is_undo, row.records))):
        return False
    return not has_failed_since_cancellation(row)


def has_failed_since_cancellation(row: Function) -> bool:
    """Return whether a step has failed that a cancelled job had to finish, in order to undo it."""
    later = dropwhile(lambda each: each.kind != CANCELLED, row.records)
    return any(each.kind == FAILED and each.event_number in RESULT_MARKS for each in later)


def _count_taken_over(row: Function) -> int:
    """A clone keeps the records of its original, whose keys it does not have."""
    return next((n for n, each in enumerate(row.records) if each.attempt), len(row.records))


def _key_round(row: Function, repair: Repair) -> int:
    return row.restarts if repair.key_round is None else repair.key_round


def _note_key_rounds(row: Function, old: Repair) -> None:
    rounds = old.earlier_rounds
    if _key_round(row, old) != _key_round(row, row.repair or old):
        rounds += ((row.attempt, _key_round(row, old)),)
    row.note_repair(earlier_rounds=rounds)


def _to_repeat(row: Function, record: Record, key_round: int, result: bytes = b"") -> Record:
    """Return the record that makes a step run again, with a key of this round."""
    value = json.encode(RepeatState(0, key_round=key_round, result=Raw(result or b"null")))
    return replace(
        record,
        kind=TRIED,
        value=value,
        took_ms=0,
        attempt=row.attempt,
        event_number=KEY_MARK,
        types="",
    )


def _without_results(row: Function) -> Iterator[Record]:
    """Yield the records, but make completed steps and calls run again with the keys that they had.

    Earlier releases did not mark random values, so only the worker recognises them. It gets every
    small result that no undone call may have used."""
    repair = row.repair or Repair()
    last_undone = max((n for n, each in enumerate(row.records) if is_undone(each)), default=-1)
    for number, record in enumerate(row.records):
        if is_standing_call(record):
            yield replace(_to_repeat(row, record, 0), value=CALL_TO_REPEAT)
            continue
        if not (record.kind == COMPLETED and record.is_result and record.attempt):
            yield record
            continue
        rounds = (each for attempt, each in repair.earlier_rounds if record.attempt <= attempt)
        is_offered = number > last_undone and len(record.value) < LARGE_VALUE_BYTES
        result = bytes(record.value) if is_offered else b""
        yield _to_repeat(row, record, next(rounds, _key_round(row, repair)), result)


def _with_new_keys(row: Function, keep_mask: Sequence[bool]) -> Iterator[Record]:
    """Yield the records, but make the steps whose outcome is dropped run again with new keys."""
    for record, is_kept in zip(row.records, keep_mask, strict=True):
        is_step = record.kind in (COMPLETED, FAILED) and record.event_number in RESULT_MARKS
        yield _to_repeat(row, record, row.restarts + 1) if is_step and not is_kept else record


def _allow_another_path(
    row: Function, declaration: Declaration | None, count: int, *, is_chosen: bool
) -> None:
    """Let the code that has saved the first `count` records leave them out."""
    repair = row.repair or Repair()
    release = ""
    if repair.unchecked is None or repair.payload_release is not None:
        row.note_repair(may_have_compensated=not is_chosen)
        release = "" if declaration is None else declaration.release
    row.note_repair(unchecked=(0, count), payload_release=release)


def _forget_call_seeds(row: Function, keep_count: int) -> None:
    """A call gets new keys if it was undone, or if a retry from a step drops its result."""
    records = enumerate(row.records)
    renewed = {each.name for n, each in records if n >= keep_count or is_undone(each)}
    seeds = (row.call_seeds or {}).items()
    row.call_seeds = {key: seed for key, seed in seeds if seed.name not in renewed} or None


def _drop_clean_up(row: Function, keep_mask: list[bool]) -> None:
    """Drop a cancellation that a failure has caused, and the clean-up steps that followed it."""
    cancellation = row.cancellation()
    if cancellation is None or not is_failure(cancellation):
        return
    for number in range(row.records.index(cancellation), len(row.records)):
        record = row.records[number]
        if record.kind in (CANCELLED, COMPLETED) and not is_undo(record):
            keep_mask[number] = False


def _with_new_inputs(
    calls: Mapping[int, Called], row: Function, keep_mask: Sequence[bool]
) -> tuple[int, ...]:
    """Return the calls that come after work which the retry repeats. Undone steps run again too."""
    dropped = (
        n
        for n, each in enumerate(row.records)
        if not (keep_mask[n] or each.kind == TRIED or each.is_note)
    )
    first = -1 if any(map(is_completed_undo, row.records)) else next(dropped, None)
    if first is None:
        return ()
    return tuple(job_id for job_id, called in calls.items() if first < called.wait.began)


def is_completed_undo(record: Record) -> bool:
    """Every retry keeps such a record, because it makes the undone step run again."""
    return record.kind == COMPLETED and is_undo(record)


def _renewed(row: Function, keep_mask: Sequence[bool], new_keys: Sequence[int] | None) -> set[int]:
    if new_keys is not None:
        return {*new_keys}
    return {n for n, each in enumerate(row.records) if is_key_use(each) or not keep_mask[n]}


def _forget_calls(
    state: State, row: Function, repeated: Container[bytes], *, drop_all: bool
) -> Trim:
    """Keep a retry from continuing the dead letters of the `repeated` calls, and from taking an
    outcome that the function has already got."""
    ended = {each.name for each in row.records if each.kind == ENDED}
    received = []
    dropped = []
    for job_id, called in calls_of(state, row).items():
        name = called.wait.name
        if called.outcome and (drop_all or name in ended or name in repeated):
            received.append(job_id)
        elif called.has_failed and name in repeated and job_id in state.tables.dead:
            dropped.append(job_id)
    return Trim(received_calls=tuple(received), dropped_calls=tuple(dropped))


def drop_failed_call(state: State, caller: Caller, job_id: int) -> None:
    """Let a new job replace the dead letter of a call."""
    if caller.calls[job_id].is_own:
        free_unique(state, caller.calls[job_id].unique_key, job_id)
    state.tables.callers.remove(caller, job_id)


def _repair_of(
    row: Function, keep_mask: Sequence[bool], *, keeps_keys: bool, rewinds: bool
) -> Repair:
    """Return what a retry means for the keys of steps, and for the check of its replays. A step
    that runs again may end differently, so the code may leave out what had followed it."""
    old, kept_before = row.repair or Repair(), [*accumulate(keep_mask, initial=0)]
    until = kept_before[-1]
    repair = Repair(_key_round(row, old) if keeps_keys else row.restarts + 1)

    def renumbered(number: int) -> int:
        return kept_before[min(number, len(keep_mask))]

    repeated = [
        Repeated(each.name, renumbered(each.after), renumbered(each.until), renumbered(each.kept))
        for each in old.repeated
        if renumbered(each.after) < until or each.after == each.until
    ]
    for number, record in enumerate(row.records):
        if keep_mask[number] or record.kind == TRIED or is_undo(record) or is_key_use(record):
            continue
        if (after := kept_before[number]) < until and not (rewinds and record.is_note):
            is_neutral = is_undone(record) or (rewinds and not is_failure(record))
            last_follower = after if is_neutral else until
            repeated.append(Repeated(record.name, after, last_follower, until if rewinds else 0))
    is_for_one_release = old.payload_release is not None or old.accepted_release
    if old.unchecked and is_for_one_release and len(repeated) <= REPEATED_MAX:
        repair = replace(repair, accepted_release=old.accepted_release)
        unchecked = 0, renumbered(old.unchecked[1])
        repair = replace(repair, unchecked=unchecked, payload_release=old.payload_release)
        return replace(repair, repeated=(*repeated,), may_have_compensated=old.may_have_compensated)
    if old.unchecked is None and len(repeated) <= REPEATED_MAX:
        return replace(repair, repeated=(*repeated,) if until else ())
    starts = [*(each.after for each in repeated), *map(renumbered, (old.unchecked or ())[:1])]
    return replace(repair, unchecked=(min(starts), until))


def seed_journal(state: State, move: Begin) -> None:
    """Start the step journal of the job that was just submitted with records copied from another
    job. Do nothing if the submission found an existing job."""
    submitted, table = state.submitted, state.tables.functions
    if submitted is None or submitted.replayed:
        return
    job = state.tables.jobs.get(submitted.first)
    if job is not None and submitted.count == 1 and job.id not in table.by_job:
        row = table.by_job[job.id] = table.new(job)
        table.put_records(row, move.records)
        apply_trim(state, row, move.trim or plan_trim(state, row, len(move.records)))
        state.tables.callers.take_over(row, move.undos)


def _filter_records(records: Sequence[Record], keep_mask: Sequence[bool]) -> tuple[Record, ...]:
    """Return the kept records, with `began` adjusted to count only kept records."""
    kept_before = [*accumulate(keep_mask, initial=0)]
    return tuple(
        replace(record, began=kept_before[min(record.began, len(records))])
        for record, is_kept in zip(records, keep_mask, strict=True)
        if is_kept
    )


def _rewound_positions(row: Function, keep_mask: Sequence[bool]) -> dict[str, int] | None:
    """Rewind the function's event positions, so that events in dropped records arrive again."""
    positions = dict(row.event_positions or {})
    for record, is_kept in zip(row.records, keep_mask, strict=True):
        has_name = record.kind not in (CANCELLED, COMPLETED, FAILED)
        is_event = has_name and not record.event.startswith(TOPIC_PREFIX)
        if record.event and not is_kept and is_event:
            positions[record.event] = min(positions.get(record.event, 0), record.event_number - 1)
    return positions or None
