"""Turns the Job template of a CronJob into the payload of the built-in task `kubernetes`.

The pod template goes into the payload's `manifest` as it was written. Kubernetes itself therefore
resolves ConfigMaps, Secrets, volumes and `$(NAME)` references each time the job runs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Any

from ..engines.base import GRACE_SECONDS_MAX
from ..engines.kubernetes.task_payload import MAIN
from .container_env_variables import text_of
from .import_plan import UnsupportedEntry

GRACE_SECONDS_DEFAULT = 30  # in Kubernetes
APPARMOR = "container.apparmor.security.beta.kubernetes.io/"


def payload_of(
    job_template: Mapping[str, Any], namespace: str | None, seconds: float, assumptions: list[str]
) -> dict[str, Any]:
    """Converts a job template to a payload for the `kubernetes` task. `seconds` is how long a pod
    may stay pending. Appends notes to `assumptions`. Raises UnsupportedEntry."""
    template = job_template["spec"]["template"]
    pod = deepcopy(dict(template["spec"]))
    container, *others = pod["containers"]
    if others:
        names = ", ".join(str(each.get("name")) for each in pod["containers"])
        raise UnsupportedEntry(
            f"the pod has {len(pod['containers'])} containers ({names}), but a job ends when one "
            "container ends: move sidecars to initContainers with `restartPolicy: Always`, or make "
            "a workflow with one step per container"
        )
    for each in (container, *(pod.get("initContainers") or ())):
        _check_strings(each)
    name = container.get("name")
    _rename(pod, container)
    if container.get("env"):
        container["env"] = _without_duplicates(container["env"])
    if pod.pop("restartPolicy", None) == "OnFailure":
        assumptions.append("a retry starts a new pod, while restartPolicy OnFailure reuses the pod")
    grace = pod.get("terminationGracePeriodSeconds")
    grace = GRACE_SECONDS_DEFAULT if grace is None else grace
    pod["terminationGracePeriodSeconds"] = grace
    if grace > GRACE_SECONDS_DEFAULT:
        assumptions.append(f"a cancelled job gets {GRACE_SECONDS_MAX:g} s to stop, not {grace} s")
    about_pod, about_job = _metadata(template), _metadata(job_template)
    if f"{APPARMOR}{name}" in (annotations := about_pod.get("annotations", {})):
        annotations[f"{APPARMOR}{MAIN}"] = annotations.pop(f"{APPARMOR}{name}")
    if namespace:  # Kubernetes rejects the Job if a worker for another namespace submits it.
        about_job["namespace"] = namespace
    manifest: dict[str, Any] = {"spec": {"template": {"spec": pod}}}
    if about_pod:
        manifest["spec"]["template"]["metadata"] = about_pod
    if about_job:
        manifest["metadata"] = about_job
    return {
        "image": text_of(container.pop("image")),
        "manifest": manifest,
        "start_seconds": seconds,
        "stop_seconds": float(min(grace, GRACE_SECONDS_MAX)),
    }


def _metadata(template: Mapping[str, Any]) -> dict[str, Any]:
    metadata = template.get("metadata") or {}
    return {name: dict(metadata[name]) for name in ("labels", "annotations") if metadata.get(name)}


def _check_strings(container: Mapping[str, Any]) -> None:
    """Checks that the values are strings. Kubernetes rejects an unquoted number here. Report that
    now, not on every run."""
    for field in ("command", "args"):
        if isinstance(container.get(field), str):
            raise UnsupportedEntry(f"`{field}` must be a list of strings, not one string")
        for word in container.get(field) or ():
            text_of(word)
    for variable in container.get("env") or ():
        if variable.get("value") is not None:
            text_of(variable["value"])


def _rename(pod: Mapping[str, Any], container: dict[str, Any]) -> None:
    """Renames the container and references to it to `main`, because the task follows the container
    of that name."""
    if any(each.get("name") == MAIN for each in pod.get("initContainers") or ()):
        raise UnsupportedEntry(f"an init container has the reserved name {MAIN}: rename it")
    name, container["name"] = container.get("name"), MAIN
    pending: list[Any] = [pod]
    while pending:
        value = pending.pop()
        if isinstance(value, dict):
            if name and value.get("containerName") == name:
                value["containerName"] = MAIN
            pending += value.values()
        elif isinstance(value, list):
            pending += value


def _without_duplicates(env: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Removes duplicate environment variables. The task merges variables by name. In Kubernetes the
    last definition of a name wins."""
    last = {each["name"]: each for each in env}
    values = " ".join(each.get("value") or "" for each in env)
    for each in env:
        if last[each["name"]] is not each and f"$({each['name']})" in values:
            raise UnsupportedEntry(
                f"the CronJob's environment variable {each['name']} is defined twice and used in "
                "a value: give one of the definitions another name"
            )
    return [each for each in env if last[each["name"]] is each]
