"""Finds the other repairs of a job that its preview names. Each is planned before it is offered."""

import shlex
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from msgspec import json

from cluster.actors.node_parts import NodeParts
from cluster.services.access.principals import PRINCIPAL
from cluster.services.repairs.job_plans import JobPlan, Options, plan_job
from cluster.services.repairs.preview import EXAMPLES_MAX, Preview, risks_of
from quorate.wire.durable import name_text
from quorate.wire.repairs import KEPT, NEW_KEY, OLD_KEY, RepairAlternative, RepairedWork

MERGE_BYTES_MAX = 1_000  # A longer patch is not repeated in a command.
COMPENSATED_STARTS_MAX = 4
AS_PREVIEWED = "does what the preview shows"
IF_NOT_COMPENSATED = "if no step has compensated for earlier work"


def alternatives_of(node: NodeParts, plan: JobPlan, options: Options) -> list[RepairAlternative]:
    """The repairs that repeat the least completed work come first."""
    if plan.decision is None:
        return []
    plain = Options(options.command, options.merge)
    found: dict[str, RepairAlternative] = {}
    repeats: dict[str, int] = {}
    for fields, effect in _candidates(plan, options):
        choices: list[dict[str, Any]] = [{}]
        if plan.obstacle is not None:
            choices += [{"failed_steps": "force"}]
            if not options.has_new_payload and "from_step" not in fields:
                choices.insert(1, {"failed_steps": "repeat"})
        for choice in choices:
            other = replace(plain, **fields, **choice)
            planned = plan_job(node, plan.job_id, other)
            if other != options and planned.problem is None:
                command = _command_line(plan.job_id, other)
                warnings = _warnings(planned.work)
                found.setdefault(
                    command, RepairAlternative(command, effect, fields | choice, warnings)
                )
                repeats[command] = sum(map(_repeats_effect, planned.work))
                break
    own_repeats = sum(map(_repeats_effect, plan.work))
    if plan.problem is None and own_repeats < min(repeats.values(), default=0):
        command = _command_line(plan.job_id, options)
        asked = _chosen_fields(options)
        found[command] = RepairAlternative(command, AS_PREVIEWED, asked, _warnings(plan.work))
        repeats[command] = own_repeats
    return sorted(found.values(), key=lambda each: repeats[each.command])


def _repeats_effect(work: RepairedWork) -> bool:
    if work.status != "completed" or work.kind == "value" or work.action == KEPT:
        return False
    return work.action == NEW_KEY or "key_read" not in work.marks


def _warnings(work: list[RepairedWork]) -> list[str]:
    warnings = [*Preview(work).answer().warnings]
    if keyless := [repr(each.name) for each in work if _repeats_effect(each) and not each.marks]:
        names = ", ".join(keyless[:EXAMPLES_MAX])
        if more := keyless[EXAMPLES_MAX:]:
            names += f" and {len(more):,} more"
        warnings.append(
            f"Completed work without a key runs again, and so may charge again: {names}."
        )
    return warnings


def _candidates(plan: JobPlan, options: Options) -> Iterator[tuple[dict[str, Any], str]]:
    own = [each for each in plan.work if each.job_id == str(plan.job_id)]
    risks = {risk for each in own for risk in risks_of(each)}
    if PRINCIPAL.get().sees_payloads:
        yield from _retries_from_steps(own, risks, options)
    repeats_results = any(each.status != "failed" and each.action != KEPT for each in own)
    if (
        options.has_new_payload
        and options.from_step is None
        and repeats_results
        and "after_undo" not in risks
    ):
        yield {"keep_steps": True}, f"keeps the completed steps, {IF_NOT_COMPENSATED}"
    if plan.obstacle is not None:
        yield _asked_fields(options), AS_PREVIEWED


def _retries_from_steps(
    own: list[RepairedWork], risks: set[str], options: Options
) -> Iterator[tuple[dict[str, Any], str]]:
    starts: dict[str, str] = {}  # the first step for each reason
    compensated: list[str] = []
    for work in own:
        if "lock_released" in work.marks:
            starts.setdefault("repeats that step and all later steps under the lock", work.name)
        if work.status == "undone" and "after_undo" in risks:
            starts.setdefault(
                "repeats the undone work and all later steps, with new keys", work.name
            )
        elif "outlasts_undo" in work.marks:
            starts.setdefault("draws a new value, if the undone work used it as a key", work.name)
        elif "maybe_compensated" in work.marks and "key_read" in work.marks:
            compensated.append(work.name)
        elif (
            options.has_new_payload
            and work.status == "failed"
            and work.action == OLD_KEY
            and "key_read" in work.marks
        ):
            effect = "gives the failed step a new key, if you know that it had no effect"
            starts.setdefault(effect, work.name)
    for effect, name in starts.items():
        yield {"from_step": name}, effect
    del compensated[1 : 1 - COMPENSATED_STARTS_MAX]  # The first step and the last steps remain.
    for name in compensated:
        yield {"from_step": name}, "repeats that step with a new key, if it was compensated"


def _asked_fields(options: Options) -> dict[str, Any]:
    asked = {"from_step": options.from_step, "keep_steps": options.keep_steps or None}
    return {name: value for name, value in asked.items() if value is not None}


def _chosen_fields(options: Options) -> dict[str, Any]:
    fields = _asked_fields(options)
    if options.failed_steps != "refuse":
        fields["failed_steps"] = options.failed_steps
    return fields


def _command_line(job_id: int, options: Options) -> str:
    if isinstance(options.merge, list):  # No command takes a JSON Patch.
        fields = json.encode(_chosen_fields(options)).decode()
        return f"POST /v1/dlq/replay with {fields}"
    words = ["quorate", "jobs", "retry", str(job_id)]
    if options.has_new_payload:
        patch = json.encode(options.merge)
        is_shown = options.merge and len(patch) <= MERGE_BYTES_MAX
        words[1:3] = ["dlq", "replay"]
        words += ["--merge", patch.decode(errors="replace") if is_shown else "JSON"]
    if options.from_step is not None:
        words += ["--from", name_text(options.from_step)]
    if options.keep_steps:
        words.append("--keep-steps")
    if options.failed_steps != "refuse":
        words += ["--failed-steps", options.failed_steps]
    return shlex.join(words)
