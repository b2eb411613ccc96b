"""Explains why the retry of a durable function was refused, and which command works."""

from collections.abc import Sequence
from shlex import quote

from cluster.actors.node_parts import NodeParts
from cluster.machine.reducers.durable.retry_obstacles import (
    Cause,
    RetryObstacle,
    calls_needing_choice,
)
from cluster.machine.reducers.journals.steps_kept_on_retry import is_random
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.principals import PRINCIPAL
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.step_journal_queries import decode_step_name
from quorate.wire.durable import name_text
from quorate.wire.repairs import RepairedWork

# `job` has the step or call `name`. It is the job that was `retried`, or one that this job called.
# `chosen` is the job whose retry takes the choice.
CHOICE_OF_KEYS = (
    " Look at `quorate jobs steps {job}`. If nothing was compensated, add `--failed-steps force` "
    "(`failed_steps` in the API), which keeps the old keys. If the work was compensated, use "
    "`quorate dlq replay {retried} --merge JSON --failed-steps repeat` without `--keep-steps`. All "
    "steps then get new keys, and so may charge again."
)
MESSAGES: dict[Cause, str] = {
    "unfinished_undo": (
        "The undo {name!r} of job {job} is unfinished, so its effect is unknown. Finish the undos "
        "first with `quorate jobs retry {job}`, without options. If the undo can never succeed, "
        "give it up with `quorate jobs retry {job} --from STEP --failed-steps keep`."
    ),
    "failed_undo": (
        "Job {other} has failed to undo the call {name!r} of job {job}, which a retry would make "
        "again. Finish the undo first with `quorate jobs retry {other}`. If it can never succeed, "
        "reverse the call's effect yourself, because the retry will repeat that effect. Then give "
        "the undo up with `quorate dlq purge {other}`."
    ),
    "half_done": (
        "Job {job} needs a choice. To keep its completed steps and make its cancelled calls again, "
        "use `quorate jobs retry {job} --failed-steps repeat`."
    ),
    "followed": (
        "Job {job} ran further steps or undos after {name!r} had failed. A retry could go on as if "
        "compensated work still held. Look at `quorate jobs steps {job}`. If only undos have "
        "compensated, use `quorate jobs retry {chosen} --failed-steps repeat` (`failed_steps` in "
        "the API). To redo what other steps have compensated, use `quorate jobs retry {job} --from "
        "STEP`. That gives the failed step a new idempotency key, so first check whether it has "
        "had its effect. To continue after the failure, use `quorate jobs retry {job} "
        "--failed-steps keep`."
    ),
    "undone": (
        "The call {name!r} of job {job} has been undone, and further steps may have used its "
        "result. To keep those steps, use `quorate jobs retry {chosen} --failed-steps repeat`. To "
        "repeat them with new keys, which may charge again, use `quorate jobs retry {job} --from "
        "{step}`."
    ),
    "repaired": (
        "The call {name!r} of job {job} has completed since, but further steps had followed its "
        "failure. If those were only undos, or compensated nothing, use `quorate jobs retry {job} "
        "--failed-steps repeat`. To redo what other steps have compensated, use `quorate jobs "
        "retry {job} --from STEP`. If STEP precedes the call, that makes the call again with new "
        "keys."
    ),
    "old_keys": (
        "Job {job} ran further steps after {name!r} had failed, which may have compensated earlier "
        "work. With another payload its steps run again with their old idempotency keys, so other "
        "systems would not repeat that work." + CHOICE_OF_KEYS
    ),
    "follow_up": (
        "An `on_failure` job may have compensated the work of job {job}, such as {name!r}. With "
        "another payload the job would go on as if that work still stood." + CHOICE_OF_KEYS
    ),
    "cancelled": (
        "Job {job} was cancelled, and a step with an unknown outcome has failed since. This retry "
        "may drop the cancellation and continue the job. To finish the step and the undos, use "
        "`quorate jobs retry {job} --failed-steps repeat`. To retry as you asked, add "
        "`--failed-steps force`."
    ),
    "random_keys": (
        "Job {job} has undone work that may have used the random value {name!r} as its idempotency "
        "key. Other systems would ignore a repetition with that key. If the value is no key of "
        "undone work, use `--failed-steps force` (`failed_steps` in the API). To draw a new value "
        "and repeat all later steps, which may charge again, use `quorate jobs retry {job} --from "
        "{step}`. With another payload, `force` draws a new value unless you add `--keep-steps`."
    ),
    "own_ending": (
        "Job {job} raised an exception outside its steps or passed a deadline, so its last steps, "
        "such as {name!r}, may have compensated earlier work. With another payload it would go on "
        "as if that work still stood." + CHOICE_OF_KEYS
    ),
    "completed_call": (
        "The call {name!r} of job {job} has used an idempotency key or has an undo. As a new "
        "job, it could repeat its effects with other keys, or skip compensated work. To "
        "keep its result, add `--keep-steps` (`keep_steps` in the API). If the completed calls are "
        "safe to repeat and nothing was compensated, add `--failed-steps force` instead."
    ),
    "compensated": (
        "The called job {job} ran further steps after {name!r} had failed, which may have "
        "compensated earlier work. Look at `quorate jobs steps {job}`. If they did not, first use "
        "`quorate jobs retry {job} --failed-steps repeat`. To create a new job with new keys "
        "instead, use `quorate jobs retry {retried} --from {call}`."
    ),
}
UNDONE_STEP = MESSAGES["undone"].replace("The call", "The step")
# Follows every message, because every choice makes these calls again.
HALF_DONE = (
    " Before you retry job {job}, check or reverse the effects of its cancelled calls, because new "
    "jobs will repeat them with new keys: {calls}."
)
HIDDEN_STEPS = " For `jobs steps` and `jobs retry --from`, use an API key that may read payloads."
KEPT_RANDOM_VALUE = (
    " Job {job} keeps its values of ctx.uuid() and ctx.random(). If compensated work has used one "
    "as its idempotency key, other systems will ignore the repetition: use `quorate jobs clone "
    "{retried}` instead."
)


def explain_refusal(
    node: NodeParts, job_id: int, obstacle: RetryObstacle, work: Sequence[RepairedWork]
) -> ProblemError:
    """`work` is what the refused repair would have done."""
    state = node.raft.state
    row = state.tables.functions.by_job[obstacle.job_id]
    calls = [
        f"{_text(node, call.wait.name, 'CALL')!r} (job {call.wait.awaited_job})"
        for call in calls_needing_choice(state, row)
    ]
    name = _text(node, obstacle.name, "STEP")
    message = MESSAGES[obstacle.cause]
    own = [each for each in work if each.job_id == str(obstacle.job_id)]
    marks = {mark for each in own for mark in each.marks}
    has_only_undos = "maybe_compensated" not in marks and not calls
    undone = [each.name for each in own if each.status == "undone"]
    if obstacle.cause == "followed" and "after_undo" in marks and has_only_undos and undone:
        message = UNDONE_STEP
        if PRINCIPAL.get().sees_payloads:
            name = undone[0]
    detail = message.format(
        retried=job_id,
        chosen=obstacle.job_id if calls else job_id,
        job=obstacle.job_id,
        other=obstacle.other_job,
        name=name,
        step=quote(name),
        call=quote(_text(node, obstacle.call or obstacle.name, "CALL")),
    )
    if obstacle.cause == "followed" and any(map(is_random, row.records)):
        detail += KEPT_RANDOM_VALUE.format(job=obstacle.job_id, retried=job_id)
    if calls:
        detail += HALF_DONE.format(job=obstacle.job_id, calls=", ".join(calls))
    if not PRINCIPAL.get().sees_payloads:
        detail += HIDDEN_STEPS
    return ProblemError("not_retryable", detail)


def _text(node: NodeParts, name: bytes, placeholder: str) -> str:
    if not PRINCIPAL.get().sees_payloads:
        return placeholder
    return name_text(decode_step_name(decrypt_payload(node, name)))
