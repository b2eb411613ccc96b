"""Kubernetes CronJobs, from manifests or from `kubectl get cronjobs -o yaml`.

A CronJob becomes a schedule of the task `kubernetes`, which runs its pod template as a Job. With
`on_worker`, or if it names no image, its command runs directly on a worker instead.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import deepcopy
from datetime import datetime
from typing import Any

from ..engines.base import GRACE_SECONDS_MAX
from ..engines.kubernetes.task_payload import MAIN_CONTAINER
from .cron_dialect_translation import field_count, timing_from_go_cron
from .import_plan import (
    SWITCHED_OFF,
    UNANCHORED_NOTE,
    WEEK_SECONDS,
    ImportEntry,
    PlannedSchedule,
    RefusedEntry,
    UnsupportedEntry,
)
from .yaml_documents import Document, line_of

OVERLAPS = {"Allow": "allow_all", "Forbid": "skip", "Replace": "terminate_other"}
# The backoff of the Job controller after a failed pod.
RETRY = {"strategy": "exponential", "base_seconds": 10.0, "max_seconds": 360.0, "jitter": False}
RETRIES, RETRIES_MAX = 6, 100
UNSUPPORTED = ("podFailurePolicy", "successPolicy", "backoffLimitPerIndex", "managedBy")
EVERYWHERE = ("kubernetes.io/os", "kubernetes.io/arch")  # node labels that select no worker
_QUANTITY = re.compile(r"([\d.]+(?:e\d+)?)(m|[kMGTP]i?)?")
_UNITS = {"": 1.0, "m": 1e-3, **{unit: 1000.0**n for n, unit in enumerate("kMGTP", 1)}}
_BINARY = {f"{unit}i": 1024.0**n for n, unit in enumerate("KMGTP", 1)}


def is_kubernetes(documents: Iterable[Document]) -> bool:
    return any(
        "apiVersion" in each or each.get("kind") == "CronJob"
        for each in _top_level_objects(documents)
    )


def read(
    documents: Iterable[Document], *, timezone: str, on_worker: bool = False
) -> list[ImportEntry]:
    """Returns the CronJobs among the documents. `timezone` is that of the controller manager, which
    applies to a CronJob without `timeZone`."""
    objects = [
        found for each in _top_level_objects(documents) for found in _flattened(each, line_of(each))
    ]
    scheduled = [(line, value) for line, value in objects if _has_schedule(value)]
    values = ConfigValues(value for _, value in objects if isinstance(value.get("metadata"), dict))
    has_several_namespaces = len({_namespace(value) for _, value in scheduled}) > 1
    entries: list[ImportEntry] = []
    for line, value in scheduled:
        text, name, assumptions = _describe_object(value), _name(value), list[str]()
        try:
            body = _body(value, timezone, assumptions)
            pod = value["spec"]["jobTemplate"]["spec"]["template"]["spec"]
            if on_worker or not pod["containers"][0].get("image"):
                body |= _as_command(pod, _namespace(value), values, assumptions)
            else:
                body |= _as_pod(value, body["timeout_seconds"], has_several_namespaces, assumptions)
            entries.append(
                PlannedSchedule(line=line, text=text, name=name, body=body, assumptions=assumptions)
            )
        except UnsupportedEntry as error:
            entries.append(RefusedEntry(line=line, text=text, name=name, why=str(error)))
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            why = (
                f"this is not a complete CronJob ({type(error).__name__}: {error}): check it with "
                "`kubectl apply --dry-run=server`"
            )
            entries.append(RefusedEntry(line=line, text=text, name=name, why=why))
    return entries


def _top_level_objects(documents: Iterable[Document]) -> Iterator[dict[str, Any]]:
    """Yields the top-level objects. A document may also be an array of them, as `jq .items`
    prints."""
    for _, value in documents:
        for each in value if isinstance(value, list) else [value]:
            if isinstance(each, dict):
                yield each


def _flattened(value: dict[str, Any], line: int) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yields an object, or the items of a list. The API omits `kind` in the items of a
    `CronJobList`."""
    kind = str(value.get("kind") or "List")
    if not kind.endswith("List") or not isinstance(value.get("items"), list):
        yield line, value
        return
    for item in value["items"]:
        if isinstance(item, dict):
            yield from _flattened({"kind": kind.removesuffix("List"), **item}, line_of(item))


def _has_schedule(value: Mapping[str, Any]) -> bool:
    """Returns whether the object is a CronJob or resembles one. Custom resources with a schedule
    count too, so that they are refused and not overlooked."""
    spec = value.get("spec")
    names = spec.keys() if isinstance(spec, dict) else set()
    return value.get("kind") == "CronJob" or (
        "cron" in str(value.get("kind")).lower() and not names.isdisjoint(("schedule", "schedules"))
    )


def _metadata(value: Mapping[str, Any], field: str) -> str:
    metadata = value.get("metadata")
    return str(metadata.get(field) or "") if isinstance(metadata, dict) else ""


def _name(value: Mapping[str, Any]) -> str:
    name, namespace = _metadata(value, "name"), _namespace(value)
    return name if namespace == "default" else f"{namespace}:{name}"


def _namespace(value: Mapping[str, Any]) -> str:
    return _metadata(value, "namespace") or "default"


def _describe_object(value: Mapping[str, Any]) -> str:
    spec = value.get("spec")
    when = spec.get("schedule") if isinstance(spec, dict) else None
    return f"{value['kind']} {_name(value)}: {when}"


def _body(value: Mapping[str, Any], timezone: str, assumptions: list[str]) -> dict[str, Any]:
    """Returns the timing and policies of the schedule, without the task."""
    if value["kind"] != "CronJob":
        raise UnsupportedEntry(
            f"the Kubernetes resource is a {value['kind']!r}, and only CronJobs are imported: "
            "create its schedule with `quorate schedules apply`"
        )
    if not _metadata(value, "name"):
        raise UnsupportedEntry("the CronJob has no name: add `metadata: {name: ...}`")
    spec = value["spec"]
    job = spec["jobTemplate"]["spec"]
    _check_job(job)
    policy = spec.get("concurrencyPolicy") or "Allow"
    if policy not in OVERLAPS:
        raise UnsupportedEntry(
            f"concurrencyPolicy {policy!r} is invalid: use {', '.join(OVERLAPS)}"
        )
    retries = RETRIES if job.get("backoffLimit") is None else job["backoffLimit"]
    total = job.get("activeDeadlineSeconds")
    limits = (total, job["template"]["spec"].get("activeDeadlineSeconds"))
    body: dict[str, Any] = {
        **_timing(value, timezone, assumptions),
        "overlap": OVERLAPS[policy],
        "catchup": "one",
        "max_retries": min(retries, RETRIES_MAX),
        "retry": RETRY,
        "timeout_seconds": float(min(filter(None, limits), default=WEEK_SECONDS)),
    }
    if not isinstance(spec.get("suspend") or False, bool):
        raise UnsupportedEntry(
            f"the CronJob's field suspend is {spec['suspend']!r}: write true or false without "
            "quotes"
        )
    if spec.get("suspend"):
        body |= SWITCHED_OFF
    if total:
        body["total_timeout_seconds"] = float(total)
    if deadline := spec.get("startingDeadlineSeconds"):
        body["catchup_window_seconds"] = float(deadline)
    if policy == "Forbid":
        assumptions.append(
            "a run that is due while another is active is skipped; Kubernetes may start it late, "
            "when the active run ends (--overlap buffer_one does that)"
        )
    if retries > RETRIES_MAX:
        assumptions.append(f"backoffLimit {retries} is reduced to {RETRIES_MAX} retries")
    if "successfulJobsHistoryLimit" in spec or "failedJobsHistoryLimit" in spec:
        assumptions.append("the history limits are ignored: finished runs are kept for 30 days")
    return body


def _check_job(job: Mapping[str, Any]) -> None:
    for name in ("completions", "parallelism"):
        if job.get(name) not in (None, 1):
            raise UnsupportedEntry(
                f"the CronJob's field {name} is {job[name]}, but a job is exactly one pod: use a "
                "workflow for several"
            )
    if job.get("completionMode") == "Indexed":
        raise UnsupportedEntry("an Indexed Job has no equivalent: remove completionMode")
    for name in UNSUPPORTED:
        if job.get(name):
            raise UnsupportedEntry(
                f"the CronJob's field {name} has no equivalent, as Quorate retries jobs itself: "
                "remove it"
            )


def _timing(value: Mapping[str, Any], timezone: str, assumptions: list[str]) -> dict[str, Any]:
    spec = value["spec"]
    text = str(spec["schedule"])
    if (count := field_count(text)) not in (0, 5):
        raise UnsupportedEntry(f"the schedule has {count} fields, but Kubernetes requires five")
    last_scheduled = (value.get("status") or {}).get("lastScheduleTime")
    since = last_scheduled or _metadata(value, "creationTimestamp")
    fired_at = datetime.fromisoformat(since) if since else None
    timing = timing_from_go_cron(text, spec.get("timeZone") or timezone, fired_at=fired_at)
    if "every_seconds" in timing and fired_at is None:
        assumptions.append(UNANCHORED_NOTE)
    return timing


def _as_pod(
    value: Mapping[str, Any], seconds: float, has_several_namespaces: bool, assumptions: list[str]
) -> dict[str, Any]:
    """Returns the job fields for a CronJob that runs as a pod. A worker submits Jobs to one
    namespace, so a label routes the job to the right worker. `has_several_namespaces`: the file has
    CronJobs of several namespaces."""
    namespace = _metadata(value, "namespace")
    payload = payload_of(value["spec"]["jobTemplate"], namespace, seconds, assumptions)
    body: dict[str, Any] = {"name": "kubernetes", "payload": payload}
    flags = f"--kubernetes {namespace or 'NAMESPACE'}"
    if namespace and (has_several_namespaces or namespace != "default"):
        body["requires"] = {"namespace": namespace}
        flags += f" --label namespace={namespace}"
    assumptions.append(f"runs as a Kubernetes Job, and needs `quorate worker {flags}`")
    return body


def _as_command(
    pod: Mapping[str, Any], namespace: str, values: ConfigValues, assumptions: list[str]
) -> dict[str, Any]:
    payload, notes = _payload(pod, namespace, values)
    assumptions += notes
    body: dict[str, Any] = {"name": "command", "payload": payload}
    selector = pod.get("nodeSelector") or {}
    if labels := {name: str(value) for name, value in selector.items() if name not in EVERYWHERE}:
        body["requires"] = labels
        assumptions.append(f"needs a worker with {_flags('--label', labels)}")
    if resources := _resources(_container(pod)):
        body["resources"] = resources
        assumptions.append(f"needs a worker that has {_flags('--resource', resources)} free")
    return body


def _flags(flag: str, values: Mapping[str, Any]) -> str:
    return " ".join(
        f"{flag} {name}={value:g}" if isinstance(value, float) else f"{flag} {name}={value}"
        for name, value in values.items()
    )


def _container(pod: Mapping[str, Any]) -> Mapping[str, Any]:
    containers: Sequence[Mapping[str, Any]] = pod.get("containers") or ()
    if pod.get("initContainers") or len(containers) != 1:
        names = [each.get("name") for each in [*(pod.get("initContainers") or ()), *containers]]
        raise UnsupportedEntry(
            f"the pod has {len(names)} containers ({', '.join(map(str, names))}), but a worker "
            "runs one command: combine them, or make a workflow with one step per container"
        )
    return containers[0]


def _payload(
    pod: Mapping[str, Any], namespace: str, values: ConfigValues
) -> tuple[dict[str, Any], list[str]]:
    container = _container(pod)
    image = container.get("image") or "its image"
    if not container.get("command"):
        raise UnsupportedEntry(
            f"the container runs the entrypoint of {image}, which is not in this file: add it as "
            "`command` (`docker inspect -f '{{.Config.Entrypoint}} {{.Config.Cmd}}' IMAGE`)"
        )
    assumptions = [
        f"runs directly on a worker, not in {image}: start a worker in that image or where its "
        "programs are installed, and route the job there with --queue"
    ]
    env = values.environment(container, namespace, assumptions)
    words = [*container["command"], *(container.get("args") or ())]
    payload: dict[str, Any] = {"command": [expanded(require_string(word), env) for word in words]}
    if env:
        payload["env"] = env
    security = {**(pod.get("securityContext") or {}), **(container.get("securityContext") or {})}
    if (user := security.get("runAsUser")) is not None:
        assumptions.append(
            f"runs as the user of the worker, not as {user}: start a worker as that user"
        )
    if container.get("workingDir"):
        payload["cwd"] = container["workingDir"]
    if mounts := [str(each.get("mountPath")) for each in container.get("volumeMounts") or ()]:
        assumptions.append(f"volumes are not mounted: the worker needs {', '.join(mounts)}")
    return payload, assumptions


def _resources(container: Mapping[str, Any]) -> dict[str, float]:
    """Returns the container's requests in the units of workers: cores, megabytes, and devices such
    as `nvidia.com/gpu` by their last word. For devices, a limit also counts as a request."""
    declared = container.get("resources") or {}
    limits = {name: each for name, each in (declared.get("limits") or {}).items() if "/" in name}
    resources = {}
    for name, amount in {**limits, **(declared.get("requests") or {})}.items():
        if name in ("cpu", "memory") or "/" in name:
            value = _parse_quantity(str(amount)) / (1e6 if name == "memory" else 1)
            resource_name = "memory_mb" if name == "memory" else name.rpartition("/")[2]
            resources[resource_name] = max(0.001, round(value, 3))
    return resources


def _parse_quantity(text: str) -> float:
    match = _QUANTITY.fullmatch(text)
    if match is None:
        raise UnsupportedEntry(
            f"{text!r} is not a valid quantity for a Kubernetes resource request: write 500m, 2 "
            "or 256Mi"
        )
    return float(match[1]) * (_UNITS | _BINARY)[match[2] or ""]


# -- container env variables -----------------------------------------------------------------------
# The environment of a container whose command runs directly on a worker.
#
# Values come from the container and from ConfigMaps in the same file. Secrets become references to
# Quorate's secrets; the values of a Kubernetes Secret are never read.

_VARIABLE = re.compile(r"\$(\$|\(([^)]*)\))")
_SECRET = "secret://"
Object = tuple[str, str, str]  # kind, namespace, name


class ConfigValues:
    """The ConfigMaps and Secrets of one file."""

    def __init__(self, values: Iterable[Mapping[str, Any]]) -> None:
        self._by_object: dict[Object, dict[str, str]] = {}
        for value in values:
            kind, metadata = value.get("kind"), value.get("metadata") or {}
            if kind == "ConfigMap":
                data = {str(name): str(text) for name, text in (value.get("data") or {}).items()}
            elif kind == "Secret":
                names = [*(value.get("data") or ()), *(value.get("stringData") or ())]
                data = {str(name): "" for name in names}
            else:
                continue
            namespace = metadata.get("namespace") or "default"
            self._by_object[kind, namespace, str(metadata.get("name"))] = data

    def environment(
        self, container: Mapping[str, Any], namespace: str, assumptions: list[str]
    ) -> dict[str, str]:
        """Returns the container's environment variables, with ConfigMaps and Secrets resolved.

        Appends a note to `assumptions` for each secret that must exist. Raises UnsupportedEntry.
        """
        env: dict[str, str] = {}
        for each in container.get("envFrom") or ():
            prefix = each.get("prefix") or ""
            for kind, field in (("ConfigMap", "configMapRef"), ("Secret", "secretRef")):
                if reference := each.get(field):
                    data = self._object(kind, namespace, reference)
                    env |= {
                        f"{prefix}{key}": _value(kind, reference["name"], key, text, assumptions)
                        for key, text in data.items()
                    }
        for each in container.get("env") or ():
            source = each.get("valueFrom")
            if not source:
                value = each.get("value")
                env[each["name"]] = expanded("" if value is None else require_string(value), env)
            elif (
                resolved := self._resolve_reference(each["name"], source, namespace, assumptions)
            ) is not None:
                env[each["name"]] = resolved
        return env

    def _resolve_reference(
        self, name: str, source: Mapping[str, Any], namespace: str, assumptions: list[str]
    ) -> str | None:
        if reference := source.get("secretKeyRef"):
            return _value("Secret", reference["name"], reference["key"], "", assumptions)
        if reference := source.get("configMapKeyRef"):
            data = self._object("ConfigMap", namespace, reference)
            if reference["key"] in data or reference.get("optional"):
                return data.get(reference["key"])
            raise UnsupportedEntry(
                f"the ConfigMap {reference['name']} has no key {reference['key']}"
            )
        kind = next(iter(source), "valueFrom")
        raise UnsupportedEntry(
            f"the CronJob's environment variable {name} comes from a {kind}, which works only in "
            "a pod and not with --run-on worker: give it a `value`"
        )

    def _object(self, kind: str, namespace: str, reference: Mapping[str, Any]) -> Mapping[str, str]:
        data = self._by_object.get((kind, namespace, reference["name"]))
        if data is None and not reference.get("optional"):
            raise UnsupportedEntry(
                f"the CronJob uses the {kind} {reference['name']}, which is not in this file: "
                f"export it too, with `kubectl get cronjobs,{kind.lower()}s -o yaml`"
            )
        return data or {}


def _value(kind: str, name: str, key: str, text: str, assumptions: list[str]) -> str:
    if kind != "Secret":
        return text
    secret = re.sub(r"[^\w-]", "-", f"{name}-{key}", flags=re.ASCII)[:100]
    path = key.replace(".", r"\.")
    assumptions.append(
        f"needs the secret {secret}: `kubectl get secret {name} -o jsonpath='{{.data.{path}}}' | "
        f"base64 -d | quorate secrets set {secret} --for command`"
    )
    return _SECRET + secret


def require_string(value: Any) -> str:
    if not isinstance(value, str):
        raise UnsupportedEntry(f"the CronJob's value {value!r} is not a string: put it in quotes")
    return value


def expanded(text: str, env: Mapping[str, str]) -> str:
    """Expands `$(NAME)` as the kubelet does. An unknown name is kept, and `$$` becomes `$`."""

    def substitute(match: re.Match[str]) -> str:
        if match[1] == "$":
            return "$"
        value = env.get(match[2], match[0])
        if _SECRET in value and re.match(r"[\w-]", text[match.end() :]):
            raise UnsupportedEntry(
                f"the CronJob's variable {match[0]} is a secret, and after the import the text "
                "that follows it would become part of the secret's name: let a shell expand it, "
                f"as ${{{match[2]}}}"
            )
        return value

    return _VARIABLE.sub(substitute, text)


# -- kubernetes job payload ------------------------------------------------------------------------
# Turns the Job template of a CronJob into the payload of the built-in task `kubernetes`.
#
# The pod template goes into the payload's `manifest` as it was written. Kubernetes itself therefore
# resolves ConfigMaps, Secrets, volumes and `$(NAME)` references each time the job runs.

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
    _rename_container(pod, container)
    if container.get("env"):
        container["env"] = _without_duplicates(container["env"])
    if pod.pop("restartPolicy", None) == "OnFailure":
        assumptions.append("a retry starts a new pod, while restartPolicy OnFailure reuses the pod")
    grace = pod.get("terminationGracePeriodSeconds")
    grace = GRACE_SECONDS_DEFAULT if grace is None else grace
    pod["terminationGracePeriodSeconds"] = grace
    if grace > GRACE_SECONDS_DEFAULT:
        assumptions.append(f"a cancelled job gets {GRACE_SECONDS_MAX:g} s to stop, not {grace} s")
    pod_metadata, job_metadata = _template_metadata(template), _template_metadata(job_template)
    if f"{APPARMOR}{name}" in (annotations := pod_metadata.get("annotations", {})):
        annotations[f"{APPARMOR}{MAIN_CONTAINER}"] = annotations.pop(f"{APPARMOR}{name}")
    if namespace:  # Kubernetes rejects the Job if a worker for another namespace submits it.
        job_metadata["namespace"] = namespace
    manifest: dict[str, Any] = {"spec": {"template": {"spec": pod}}}
    if pod_metadata:
        manifest["spec"]["template"]["metadata"] = pod_metadata
    if job_metadata:
        manifest["metadata"] = job_metadata
    return {
        "image": require_string(container.pop("image")),
        "manifest": manifest,
        "start_seconds": seconds,
        "stop_seconds": float(min(grace, GRACE_SECONDS_MAX)),
    }


def _template_metadata(template: Mapping[str, Any]) -> dict[str, Any]:
    metadata = template.get("metadata") or {}
    return {name: dict(metadata[name]) for name in ("labels", "annotations") if metadata.get(name)}


def _check_strings(container: Mapping[str, Any]) -> None:
    """Checks that the container's command, arguments and environment values are strings.

    Kubernetes rejects an unquoted number there. The import reports that once, instead of every run
    failing.
    """
    for field in ("command", "args"):
        if isinstance(container.get(field), str):
            raise UnsupportedEntry(f"`{field}` must be a list of strings, not one string")
        for word in container.get(field) or ():
            require_string(word)
    for variable in container.get("env") or ():
        if variable.get("value") is not None:
            require_string(variable["value"])


def _rename_container(pod: Mapping[str, Any], container: dict[str, Any]) -> None:
    """Renames the container and references to it to `main`, because the task follows the container
    of that name."""
    if any(each.get("name") == MAIN_CONTAINER for each in pod.get("initContainers") or ()):
        raise UnsupportedEntry(
            f"an init container has the reserved name {MAIN_CONTAINER}: rename it"
        )
    name, container["name"] = container.get("name"), MAIN_CONTAINER
    pending: list[Any] = [pod]
    while pending:
        value = pending.pop()
        if isinstance(value, dict):
            if name and value.get("containerName") == name:
                value["containerName"] = MAIN_CONTAINER
            pending += value.values()
        elif isinstance(value, list):
            pending += value


def _without_duplicates(env: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Removes duplicate environment variables. The task merges variables by name. In Kubernetes the
    last definition of a name wins."""
    last_by_name = {each["name"]: each for each in env}
    values = " ".join(each.get("value") or "" for each in env)
    for each in env:
        if last_by_name[each["name"]] is not each and f"$({each['name']})" in values:
            raise UnsupportedEntry(
                f"the CronJob's environment variable {each['name']} is defined twice and used in "
                "a value: give one of the definitions another name"
            )
    return [each for each in env if last_by_name[each["name"]] is each]
