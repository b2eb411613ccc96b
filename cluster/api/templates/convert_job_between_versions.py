"""Converts a job or schedule from one version of its template to another.

Jobs do not store their parameter values. The values are read back from the fields where the old
version's placeholders were.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import msgspec
from msgspec import UNSET

from cluster.actors.services_for_api import Services
from cluster.api.access.tenant_name_prefixes import shown
from cluster.api.http.request_body_decoding import encode_json
from cluster.api.jobs.declared_task_defaults import with_defaults
from cluster.api.jobs.description_and_metadata import notes_of
from cluster.api.jobs.keys_and_worker_requirements import keys_of
from cluster.api.jobs.request_to_job_groups import PRIORITIES, check_payload, group_alone
from cluster.api.templates.validation_and_filling import decoded, filled_request, require_room
from cluster.machine.jobs.created_by_tag import split_tags
from cluster.machine.jobs.description_and_metadata import read_notes
from cluster.machine.jobs.keys.limit_key_table import KeySet
from cluster.machine.jobs.replace_job_definition import CurrentDefinition
from cluster.machine.shared_value_types import JobSpec
from cluster.machine.workers.job_requirements import PARTS, release_of
from cluster.settings import Settings
from quorate.wire.jobs import JobRequest
from quorate.wire.parsing.app_release_label import RELEASE
from quorate.wire.parsing.stored_secret_references import TEXT
from quorate.wire.parsing.trace_context_in_payload import split_origin
from quorate.wire.template_parameters import PARAM, VALUE, Unfit, filled, places, read_at, values_of
from quorate.wire.templates import TemplateContent, kind_of

# The start time and deadlines, which a waiting job keeps.
TIMES = frozenset(
    ("run_at", "delay_seconds", "expires_at", "queue_timeout_seconds", "total_timeout_seconds")
)
# The fields that link a job to other jobs. A migration cannot change them.
LINKS = frozenset(
    (
        *("unique_key", "on_conflict", "delay_max_seconds", "unique_ttl_seconds", "depends_on"),
        *("locks", "on_success", "on_failure"),
    )
)
OF_JOBS = frozenset(JobRequest.__struct_fields__) - {
    "schedule",
    "timezone",
    "traceparent",
    "logical_time",
}
NOTES = frozenset(("description", "metadata"))
KNOWN_MAX = 1_000
CANNOT = "cancel it, and submit it again"
PLACEMENT = ("requires", "avoids", "prefers")
PRIORITY_NAMES = {number: name for name, number in PRIORITIES.items()}
decode_value = msgspec.json.Decoder().decode


class Shape(NamedTuple):
    """A job's definition after the migration."""

    spec: JobSpec
    payload: bytes
    keys: KeySet | None
    notes: bytes | None  # None leaves the description and metadata unchanged.


class Conversion:
    """Reads parameter values from a request of the old version and fills the new version with them.
    The placeholders are located once, however many jobs there are."""

    def __init__(self, versions: Versions, kind: str, before: Any, after: Any) -> None:
        self._versions, self._kind = versions, kind
        self._before, self._after = [*places(before)], [*places(after)]
        placed = {name: versions.new.parameters[name] for name, _ in self._after}
        self._content = TemplateContent("", placed, **{kind: after})
        payload = after.get("payload")
        # Parameters outside the payload usually have few distinct values, so they are the cache
        # key.
        self._option_parameters = sorted(
            {name for name, path in self._after if path[0] != "payload"}
        )
        self._payload = (
            payload if isinstance(payload, dict | list) and PARAM not in payload else None
        )
        self._repeats = len(self._after) > len(placed)  # A parameter has several placeholders.
        self._has_notes = not NOTES.isdisjoint({*before, *after})
        self._known: dict[bytes, Shape] = {}

    def made(self, fields: dict[str, Any], settings: Settings) -> Any:
        """Returns the new version's request for the old request. Raises Unfit and ProblemError."""
        return filled_request(
            self._content, self._values(fields), self._versions.names[1], settings
        )

    def job(self, fields: dict[str, Any], now_ms: int, services: Services) -> Shape:
        """Returns the job's new definition. Raises Unfit and ProblemError."""
        given, settings = self._values(fields), services.settings
        if self._payload is not None:
            values = values_of(self._content.parameters, given)
            option_values = encode_json([values[name] for name in self._option_parameters])
            if (known := self._known.get(option_values)) is not None:
                if self._repeats:
                    require_room(self._after, values, settings)
                payload = encode_json(filled(self._payload, values))
                check_payload(payload, settings)
                if TEXT not in payload:  # References to secrets need the full path through `made`.
                    return known._replace(payload=payload)
        request: JobRequest = with_defaults(services, decoded("job", self.made(fields, settings)))
        group = group_alone(request, now_ms, settings)
        notes = notes_of(request) if self._has_notes else None
        shape = Shape(group.spec, group.payloads[0], keys_of(request), notes)
        if self._payload is not None and len(self._known) < KNOWN_MAX:
            self._known[option_values] = shape
        return shape

    def _values(self, fields: dict[str, Any]) -> dict[str, Any]:
        found, old, names = read_at(self._before, fields), *self._versions[::2]
        values = {}
        for name, path in self._after:
            new = self._content.parameters[name]
            if name not in found and name in old.parameters:
                raise Unfit(
                    name,
                    f"{names[0]} did not put this parameter into the job, so its value is not "
                    "known",
                )
            value = found.get(name, UNSET)
            if path == ("priority",) and new.type == "string" and isinstance(value, int):
                value = PRIORITY_NAMES.get(value, value)
            if value is UNSET or (value is None and new.default is None):
                continue  # the default, if there is one
            values[name] = _as_integer(value) if new.type == "integer" else value
        return values


class Versions(NamedTuple):
    """The old and the new version. `names` holds their job tags, such as `template:report@2`."""

    old: TemplateContent
    new: TemplateContent
    names: tuple[str, str]


class VersionConverter:
    """Converts jobs and schedules between two versions. If no conversion is possible, `problem`
    says why."""

    def __init__(self, versions: Versions) -> None:
        old, new, names = versions
        kind, self.problem = kind_of(new), ""
        if kind_of(old) != kind:
            self.problem = f"{names[0]} is for a {kind_of(old)}, and {names[1]} for a {kind}"
            return
        trees: tuple[Any, Any] = getattr(old, kind), getattr(new, kind)
        if any(PARAM in tree or VALUE in tree for tree in trees):
            self.problem = f"one of the versions has a placeholder for the whole {kind}: {CANNOT}"
            return
        before, after = ({k: v for k, v in t.items() if k in OF_JOBS} for t in trees)
        if differing := sorted(f for f in LINKS if before.get(f) != after.get(f)):
            detail = (
                f"the versions differ in {', '.join(differing)}, which cannot be changed for "
                "a waiting job"
            )
            self.problem = f"{detail}: {CANNOT}"
        after = {k: v for k, v in after.items() if k not in LINKS | TIMES}
        self._job = Conversion(versions, "job", before, after)
        self._schedule = Conversion(versions, kind, *trees) if kind == "schedule" else None

    def job(
        self, made: CurrentDefinition, payload: bytes, now_ms: int, services: Services
    ) -> Shape:
        """Returns the job's definition under the new version. Raises Unfit and ProblemError."""
        return self._job.job(_request_fields(made, payload), now_ms, services)

    def schedule(self, fields: dict[str, Any], settings: Settings) -> Any:
        """Returns the schedule's request under the new version. Raises Unfit and ProblemError."""
        assert self._schedule is not None
        made = self._schedule.made(fields, settings)
        made.pop("id", None)
        return decoded("schedule", made)


def _as_integer(value: Any) -> Any:
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _request_fields(made: CurrentDefinition, payload: bytes) -> dict[str, Any]:
    """Rebuilds a job's request, with the fields in which a template can have placeholders."""
    spec, value = made.spec, decode_value(split_origin(payload)[0] or b"null")
    retry = spec.retry
    fields: dict[str, Any] = {
        "name": spec.name,
        "payload": value,
        "queue": shown(spec.queue),
        "priority": spec.priority,
        "max_retries": spec.max_retries,
        "timeout_seconds": spec.timeout_ms / 1000,
        "retry": {
            "strategy": retry.strategy,
            "base_seconds": retry.base_ms / 1000,
            "max_seconds": retry.max_ms / 1000,
            "jitter": retry.jitter,
        },
        "tags": list(split_tags(spec)[0]),
        **dict.fromkeys(("command", "keys", "costs", "resources", "release", *NOTES, *PLACEMENT)),
    }
    if spec.name == "command" and isinstance(value, dict) and "command" in value:
        fields["command"] = value["command"]
    if made.notes:
        notes = read_notes(made.notes)
        fields["description"], fields["metadata"] = (
            notes.description or None,
            notes.metadata or None,
        )
    if made.keys:
        fields["keys"] = {shown(key.name): key.value for key in made.keys}
        fields["costs"] = {shown(key.name): key.cost for key in made.keys}
    if made.wants is not None:
        fields["resources"] = {name: parts / PARTS for name, parts in made.wants.resources} or None
        for name in PLACEMENT:
            labels = {k: v for k, v in getattr(made.wants, name) if k != RELEASE}
            fields[name] = labels or None
        fields["release"] = release_of(made.wants) or None
    return fields
