"""Dkron jobs, as its API returns them from `/v1/jobs`."""

import json
import re
import shlex
from base64 import b64decode
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any

from ...clients.durations import to_rfc3339, to_seconds
from .cron_dialect_translation import field_count, timing_from_go_cron
from .import_plan import (
    SWITCHED_OFF,
    UNANCHORED_NOTE,
    WEEK_SECONDS,
    ImportEntry,
    PlannedSchedule,
    RefusedEntry,
    UnsupportedEntry,
    description_tags,
)
from .yaml_documents import Document, line_of

HTTP_SECONDS = 30.0
ZERO_TIME_PREFIX = "0001-"  # how Go writes a time that is not set
OVERLAPS = {"allow": "allow_all", "forbid": "skip"}
# For each field, the modulus and the offset with which Dkron replaces `~`.
HASH_RANGES = ((60, 0), (60, 0), (24, 0), (28, 1), (12, 1), (7, 0))
VARIABLE = re.compile(r"\$\{?([A-Za-z_]\w*)")


def is_dkron(documents: Iterable[Document]) -> bool:
    jobs = _jobs(documents)
    return bool(jobs) and all("executor" in job and "name" in job for job in jobs)


def _jobs(documents: Iterable[Document]) -> list[dict[str, Any]]:
    values = [
        each for _, value in documents for each in (value if isinstance(value, list) else [value])
    ]
    return [each for each in values if isinstance(each, dict)]


def read(documents: Iterable[Document], *, timezone: str) -> list[ImportEntry]:
    """Converts Dkron jobs to import entries. A job with a parent becomes the `on_success` job of
    its parent's schedule. `timezone` is that of the Dkron server."""
    jobs = _jobs(documents)
    children: dict[str, list[dict[str, Any]]] = {}
    for job in jobs:
        if job.get("parent_job"):
            children.setdefault(str(job["parent_job"]), []).append(job)
    parents = {str(job["name"]): str(job.get("parent_job") or "") for job in jobs}
    entries: list[ImportEntry] = []
    for job in jobs:
        name, parent = str(job["name"]), str(job.get("parent_job") or "")
        try:
            if parent and parent not in parents:
                raise UnsupportedEntry(
                    f"the Dkron job's parent {parent} is not in this file: export both together"
                )
            if _is_in_cycle(name, parents):
                raise UnsupportedEntry(
                    "the Dkron job is its own ancestor, so it never runs: correct `parent_job`"
                )
            if not parent:
                entries.append(_plan_job(job, children, timezone))
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            why = f"the job has no {error}" if isinstance(error, KeyError) else str(error)
            entries.append(
                RefusedEntry(line=line_of(job), text=_describe_job(job), name=name, why=why)
            )
    return entries


def _is_in_cycle(name: str, parents: Mapping[str, str]) -> bool:
    ancestor, seen = parents[name], set()
    while ancestor in parents and ancestor not in seen:
        seen.add(ancestor)
        ancestor = parents[ancestor]
    return name in seen


def _describe_job(job: Mapping[str, Any]) -> str:
    config = job.get("executor_config")
    config = config if isinstance(config, dict) else {}
    what = config.get("command") or config.get("url") or job.get("executor")
    return f"{job.get('schedule')} {what}"


def _plan_job(
    job: Mapping[str, Any], children: Mapping[str, list[dict[str, Any]]], timezone: str
) -> PlannedSchedule:
    assumptions: list[str] = []
    body: dict[str, Any] = {
        **_job_definition(job, assumptions),
        **_timing(job, timezone, assumptions),
        "catchup": "skip",
        "overlap": _overlap(job),
    }
    if _flag(job, "disabled"):
        body |= SWITCHED_OFF
    for field, name in (("starts_at", "start_at"), ("expires_at", "end_at")):
        if job.get(field) and not job[field].startswith(ZERO_TIME_PREFIX):
            body[name] = to_rfc3339(job[field])
    if _flag(job, "ephemeral"):
        body["max_executions"] = 1
    if successor := _success_job(job["name"], children, assumptions, {job["name"]}):
        body["on_success"] = successor
    if job.get("processors"):
        names = ", ".join(job["processors"])
        assumptions.append(
            f"processors ({names}) are dropped: read the output with `quorate jobs logs`"
        )
    if owner := job.get("owner_email"):
        assumptions.append(f"{owner} gets no mail: --notify CHANNEL creates an alert for failures")
    return PlannedSchedule(
        line=line_of(job),
        text=_describe_job(job),
        name=str(job["name"]),
        body=body,
        assumptions=assumptions,
        mails=bool(owner),
    )


def _flag(job: Mapping[str, Any], name: str) -> bool:
    value = job.get(name) or False
    if isinstance(value, str):
        raise UnsupportedEntry(
            f"the Dkron field {name} is {value!r}: write true or false without quotes"
        )
    return bool(value)


def _overlap(job: Mapping[str, Any]) -> str:
    policy = str(job.get("concurrency") or "allow")
    if policy.lower() not in OVERLAPS:
        raise UnsupportedEntry(
            f"the Dkron field concurrency {policy!r} is invalid: use allow or forbid"
        )
    return OVERLAPS[policy.lower()]


def _success_job(
    name: str,
    children: Mapping[str, list[dict[str, Any]]],
    assumptions: list[str],
    ancestors: set[str],
) -> dict[str, Any] | None:
    """Returns the job that runs after a success of `name`, with its own successors."""
    enabled = []
    for child in children.get(name, []):
        if _flag(child, "disabled"):
            assumptions.append(
                f"{child['name']} is disabled, so it and its own children are left out"
            )
        else:
            enabled.append(child)
    if not enabled:
        return None
    names = [each["name"] for each in enabled]
    if len(enabled) > 1:
        raise UnsupportedEntry(
            f"the Dkron job {name} has several children ({', '.join(names)}), but only one job "
            "can follow a job: make a workflow of them"
        )
    if names[0] in ancestors:
        raise UnsupportedEntry(
            f"the Dkron job {names[0]} is its own ancestor: correct `parent_job`"
        )
    assumptions.append(
        f"{names[0]} runs after each success of {name}, and has no schedule of its own"
    )
    try:
        body = _job_definition(enabled[0], assumptions)
        if _overlap(enabled[0]) == "skip":
            assumptions.append(
                f"runs of {names[0]} may overlap: `forbid` applies only to a schedule"
            )
    except UnsupportedEntry as error:
        raise UnsupportedEntry(
            f"the Dkron child job {names[0]} cannot be imported: {error}"
        ) from None
    successor = _success_job(names[0], children, assumptions, {*ancestors, names[0]})
    return {**body, "on_success": successor} if successor else body


def _job_definition(job: Mapping[str, Any], assumptions: list[str]) -> dict[str, Any]:
    """Returns the task, payload and options of a job, whether it has a schedule or a parent."""
    config = {str(name): value for name, value in (job.get("executor_config") or {}).items()}
    readers = {"shell": _shell, "http": _http}
    if job["executor"] not in readers:
        raise UnsupportedEntry(
            f"the Dkron executor {job['executor']!r} has no equivalent: write a task for it"
        )
    retries = str(job.get("retries") or 0).strip().removesuffix(".0")
    if not retries.isdecimal():
        raise UnsupportedEntry(
            f"the Dkron field retries is {job['retries']!r}: write a whole number"
        )
    name, payload, seconds = readers[job["executor"]](config)
    if name == "command" and "ENV_JOB_NAME" in config["command"]:  # Dkron sets this variable.
        payload["env"] = {**payload.get("env", {}), "ENV_JOB_NAME": str(job["name"])}
    if name == "command":
        # Dkron lets programs run that a command starts in the background.
        payload["env"] = {"QUORATE_BACKGROUND": "wait", **payload.get("env", {})}
        assumptions.append(_environment_note(str(config["command"]), payload["env"]))
    if name == "http" and "expect_status" not in payload:
        assumptions.append(
            "an error status fails the job; without expectCode, Dkron accepts any status"
        )
    if config.get("mem_limit"):
        assumptions.append(f"mem_limit={config['mem_limit']} is dropped")
    body: dict[str, Any] = {
        "name": name,
        "payload": payload,
        "max_retries": int(retries),
        "timeout_seconds": seconds,
        "tags": description_tags(str(job.get("displayname") or "")),
    }
    labels, counts = {}, []
    for label, value in (job.get("tags") or {}).items():
        text, colon, count = str(value).rpartition(":")
        labels[str(label)] = text if colon and count.isdecimal() else str(value)
        counts.append(int(count) if colon and count.isdecimal() else 0)
    if config.get("su"):
        labels["user"] = str(config["su"]).partition(":")[0]
        assumptions.append(f"runs as the user of the worker: start that worker as {labels['user']}")
    if labels:
        body["requires"] = labels
        flags = " ".join(f"--label {label}={value}" for label, value in labels.items())
        assumptions.append(f"needs a worker with {flags}")
    if not counts or min(count or 2 for count in counts) > 1:
        assumptions.append("runs on one worker, while Dkron runs it on every matching node")
    return body


def _environment_note(command: str, own_variables: Mapping[str, str]) -> str:
    """Every command gets this note, because a program may read variables that the line omits."""
    note = (
        "does not inherit the Dkron agent's environment: start the worker with --command-env NAME "
        "for each variable that the command needs"
    )
    mentioned = sorted({*VARIABLE.findall(command)} - own_variables.keys())
    return f"{note}; the command mentions {', '.join(mentioned)}" if mentioned else note


def _timing(job: Mapping[str, Any], timezone: str, assumptions: list[str]) -> dict[str, Any]:
    text = str(job.get("schedule") or "").strip()
    if not text or text == "@manually":
        raise UnsupportedEntry(
            "the Dkron job only runs manually, so there is no schedule to import: run it with "
            "`quorate submit`"
        )
    if text.startswith("@at "):
        return {"at": [to_rfc3339(text[4:].strip())]}
    zone = job.get("timezone") or timezone
    if text.startswith("@") and not text.startswith("@every") and zone != timezone:
        assumptions.append(
            f"fires in {timezone}, because Dkron ignores the time zone {zone} for {text}"
        )
        zone = timezone
    if field_count(text) == 5:
        assumptions.append(
            "five fields are read as minute to weekday; Dkron itself requires six, beginning "
            "with the seconds"
        )
    upcoming = str(job.get("next") or ZERO_TIME_PREFIX)
    fired_at = None if upcoming.startswith(ZERO_TIME_PREFIX) else datetime.fromisoformat(upcoming)
    timing = timing_from_go_cron(_with_hashes(text, str(job["name"])), zone, fired_at=fired_at)
    if "every_seconds" in timing and fired_at is None:
        assumptions.append(UNANCHORED_NOTE)
    return timing


def _with_hashes(text: str, name: str) -> str:
    """Replaces each `~` with the value that Dkron derives from the job's name."""
    words, total = text.split(), sum(map(ord, name))
    for index_from_end, (modulus, offset) in enumerate(reversed(HASH_RANGES), 1):
        if index_from_end <= field_count(text):
            words[-index_from_end] = words[-index_from_end].replace(
                "~", str(total % modulus + offset)
            )
    return " ".join(words)


def _shell(config: Mapping[str, Any]) -> tuple[str, dict[str, Any], float]:
    command = str(config["command"])
    is_line = str(config.get("shell", "")).lower() in ("true", "1", "t")
    payload: dict[str, Any] = {"command": command if is_line else shlex.split(command)}
    if env := str(config.get("env") or ""):
        pairs = [pair.partition("=") for pair in env.split(",")]
        payload["env"] = {name.strip(): value for name, _, value in pairs if name.strip()}
    if config.get("cwd"):
        payload["cwd"] = str(config["cwd"])
    if config.get("payload"):
        try:
            payload["stdin"] = b64decode(config["payload"]).decode()
        except ValueError:
            raise UnsupportedEntry(
                "the Dkron job's `payload` is not base64 of UTF-8 text, so it cannot become the "
                "command's stdin: let the command read it from a file"
            ) from None
    return "command", payload, to_seconds(str(config.get("timeout") or "") or WEEK_SECONDS)


def _http(config: Mapping[str, Any]) -> tuple[str, dict[str, Any], float]:
    if config.get("expectBody"):
        raise UnsupportedEntry(
            f"expectBody={config['expectBody']} checks the response body, which the task http "
            "cannot do: let the server report failure with a status code, or write a task"
        )
    if tls_settings := [
        name for name in config if name.startswith("tls") and config[name] not in ("", "false")
    ]:
        raise UnsupportedEntry(
            f"Dkron's setting {tls_settings[0]} is not an option of the task http: write a task "
            "for it"
        )
    payload: dict[str, Any] = {"url": config["url"], "method": config.get("method") or "GET"}
    lines = json.loads(config.get("headers") or "[]") or []
    if lines:
        pairs = [line.partition(":") for line in lines]
        payload["headers"] = {name.strip(): value.strip() for name, _, value in pairs}
    if config.get("body"):
        payload["body"] = config["body"]
    if codes := [int(code) for code in str(config.get("expectCode") or "").split(",") if code]:
        payload["expect_status"] = codes
    return "http", payload, float(config.get("timeout") or HTTP_SECONDS)
