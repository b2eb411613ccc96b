"""Interprets the status of a pod."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from ..base import Ended
from .spec import MAIN

# Waiting does not help with these: the job or the registry has to be changed.
HOPELESS = ("InvalidImageName", "ErrImageNeverPull")
NOT_PULLED = ("ErrImagePull", "ImagePullBackOff")
FINAL = ("manifest unknown", "not found", "denied", "unauthorized", "invalid reference")
CREATING = ("ContainerCreating", "PodInitializing", "")


class PodState(NamedTuple):
    """`waits_for` says why the program has not started. `ended` is None until it has ended."""

    name: str
    has_begun: bool = False
    waits_for: str = ""
    is_hopeless: bool = False
    ended: Ended | None = None
    is_disrupted: bool = False  # The pod was preempted, or its node is gone.


def state_of(pod: Mapping[str, Any], memory: int | str | None) -> PodState:
    """`memory` is the pod's limit, for error messages."""
    status = pod.get("status", {})
    containers = status.get("containerStatuses") or []
    states: list[Any] = [each["state"] for each in containers if each["name"] == MAIN]
    state = states[0] if states else {}
    conditions = {each["type"]: each for each in status.get("conditions") or []}
    disruption = conditions.get("DisruptionTarget", {})
    is_disrupted = disruption.get("status") == "True" and status.get("reason") != "Evicted"
    ended = None
    if "terminated" in state or status.get("phase") in ("Succeeded", "Failed"):
        told = str(status.get("message") or disruption.get("message") or "")
        ended = _end(state.get("terminated"), str(status.get("reason") or ""), told, memory)
    waiting = state.get("waiting") or {}
    return PodState(
        pod["metadata"]["name"],
        "running" in state or "terminated" in state,
        _wait(waiting, conditions.get("PodScheduled", {})),
        _is_hopeless(waiting),
        ended,
        is_disrupted,
    )


def _wait(waiting: Mapping[str, Any], scheduled: Mapping[str, Any]) -> str:
    if scheduled.get("status") == "False":
        return f"The pod cannot be scheduled: {scheduled.get('message') or scheduled.get('reason')}"
    reason = waiting.get("reason", "")
    if reason in CREATING:
        return "The pod is being created."
    return f"The pod cannot start: {reason}: {waiting.get('message', '')}".rstrip(": ")


def _is_hopeless(waiting: Mapping[str, Any]) -> bool:
    reason, message = waiting.get("reason", ""), str(waiting.get("message", "")).lower()
    is_refused = reason in NOT_PULLED and any(each in message for each in FINAL)
    return is_refused or reason in HOPELESS


def _end(
    terminated: Mapping[str, Any] | None, reason: str, message: str, memory: int | str | None
) -> Ended:
    told = terminated or {}
    code, why = int(told.get("exitCode", 1)), str(told.get("reason", ""))
    if why == "OOMKilled":
        return Ended(code, f"The pod needed more memory than {memory or 'its node has'}")
    if reason == "Evicted":
        return Ended(code or 1, f"The pod was evicted: {message}")
    if terminated is None or (code and (reason or message)):
        return Ended(code or 1, ": ".join(["The pod failed", *filter(None, (reason, message))]))
    if code and why not in ("Error", ""):  # Such as ContainerCannotRun.
        return Ended(code, f"The program did not start: {why}: {told.get('message', '')}")
    return Ended(code)
