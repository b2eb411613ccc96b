"""The payload of the task `kubernetes`, and the Job manifest that is built from it."""

from collections.abc import Mapping
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from ....wire.parsing.sizes import parse_size
from ..base import GRACE_SECONDS, GRACE_SECONDS_MAX

SHELL = ["/bin/sh", "-c"]
MAIN_CONTAINER = "main"  # The container whose log and exit code belong to the job.
KEPT_SECONDS = 86_400  # How long Kubernetes keeps a finished Job that no worker removes.
KEPT_SECONDS_MIN = 600  # The worker needs the finished pod to read the result from its log.
MANAGED_BY_LABELS = {"app.kubernetes.io/managed-by": "quorate"}
# One pod runs once. Quorate handles retries.
OURS = {"backoffLimit": 0, "completions": 1, "parallelism": 1, "suspend": False}


class KubernetesPayload(msgspec.Struct, forbid_unknown_fields=True):
    """The payload of the task `kubernetes`.

    `command` is a shell line, or a list of arguments for the image's entrypoint. `cpu` is a number
    of cores, and `memory` a number of bytes or a size such as "2GB". `manifest` is merged into the
    Job; lists of named items are merged by name. The program receives `payload` from
    `quorate.attach()`.
    """

    image: Annotated[str, Meta(min_length=1, max_length=500)]
    command: str | list[str] | None = None
    entrypoint: str | list[str] | None = None
    env: dict[str, str] = {}
    cpu: Annotated[float, Meta(gt=0)] | None = None
    memory: int | str | None = None
    gpus: Annotated[int, Meta(ge=1)] | None = None
    service_account: str = ""
    node_selector: dict[str, str] = {}
    manifest: dict[str, Any] = {}
    start_seconds: Annotated[float, Meta(gt=0)] = 600.0  # The time limit for starting the pod.
    stop_seconds: Annotated[float, Meta(ge=0, le=GRACE_SECONDS_MAX)] = GRACE_SECONDS
    payload: Any = None
    job: Any = None  # The cluster adds it to a job that follows another job.

    def __post_init__(self) -> None:
        if self.memory is not None and round(parse_size(str(self.memory))) < 1:
            raise ValueError("memory must be a positive size, such as 512MB")
        manifest = merged(_job_manifest(self, "name", {}), self.manifest)
        spec = manifest["spec"] if isinstance(manifest["spec"], dict) else {}
        if changed := [name for name, value in OURS.items() if spec.get(name, value) != value]:
            raise ValueError(
                f"manifest must not change spec.{changed[0]}, because each attempt is one pod that "
                "Quorate starts. Use the job's max_retries to repeat it."
            )


def build_job_manifest(
    asked: KubernetesPayload, name: str, environment: Mapping[str, str]
) -> dict[str, Any]:
    """Builds the Job."""
    manifest: dict[str, Any] = merged(_job_manifest(asked, name, environment), asked.manifest)
    manifest["metadata"]["name"] = name
    manifest["metadata"]["labels"] |= MANAGED_BY_LABELS
    ttl_seconds = manifest["spec"].get("ttlSecondsAfterFinished")
    if isinstance(ttl_seconds, int) and ttl_seconds < KEPT_SECONDS_MIN:
        manifest["spec"]["ttlSecondsAfterFinished"] = KEPT_SECONDS_MIN
    return manifest


def _job_manifest(
    task_payload: KubernetesPayload, name: str, environment: Mapping[str, str]
) -> dict[str, Any]:
    labels = {**MANAGED_BY_LABELS, "quorate.job": environment.get("QUORATE_JOB_ID", "")}
    pod: dict[str, Any] = {
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": round(task_payload.stop_seconds),
        "containers": [_container(task_payload, environment)],
    }
    if task_payload.service_account:
        pod["serviceAccountName"] = task_payload.service_account
    if task_payload.node_selector:
        pod["nodeSelector"] = task_payload.node_selector
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {
            "name": name,
            "labels": labels,
            "annotations": {"quorate.task": environment.get("QUORATE_TASK", "")},
        },
        "spec": {
            **OURS,
            "ttlSecondsAfterFinished": KEPT_SECONDS,
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    }


def _container(task_payload: KubernetesPayload, environment: Mapping[str, str]) -> dict[str, Any]:
    command, entrypoint = task_payload.command, task_payload.entrypoint
    if isinstance(command, str):
        command, entrypoint = [command], entrypoint or SHELL
    variables = {**environment, **task_payload.env}
    env = [{"name": n, "value": _escape(v)} for n, v in variables.items()]
    container: dict[str, Any] = {"name": MAIN_CONTAINER, "image": task_payload.image, "env": env}
    if command is not None:
        container["args"] = [_escape(each) for each in command]
    if entrypoint is not None:
        words = [entrypoint] if isinstance(entrypoint, str) else entrypoint
        container["command"] = [_escape(each) for each in words]
    requests: dict[str, str | int] = {}
    if task_payload.cpu is not None:
        requests["cpu"] = f"{round(task_payload.cpu * 1000)}m"
    limits: dict[str, str | int] = {}
    if task_payload.memory is not None:
        requests["memory"] = limits["memory"] = round(parse_size(str(task_payload.memory)))
    if task_payload.gpus is not None:
        limits["nvidia.com/gpu"] = task_payload.gpus
    if requests or limits:
        container["resources"] = {"requests": requests, "limits": limits}
    return container


def _escape(text: str) -> str:
    """Escapes a value: Kubernetes expands `$(NAME)` and reduces every `$$` to `$`."""
    return text.replace("$", "$$")


def merged(base: Any, over: Any) -> Any:
    """Merges two values. Values of `over` win, and null removes a field."""
    if isinstance(base, dict) and isinstance(over, dict):
        overrides = {name: merged(base.get(name), value) for name, value in over.items()}
        return {name: value for name, value in {**base, **overrides}.items() if value is not None}
    if isinstance(base, list) and isinstance(over, list) and _have_names(base + over):
        items = {item["name"]: item for item in base}
        for item in over:
            items[item["name"]] = merged(items.get(item["name"]), item)
        return [*items.values()]
    return over


def _have_names(items: list[Any]) -> bool:
    return all(isinstance(item, dict) and "name" in item for item in items)
