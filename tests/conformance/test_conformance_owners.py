"""A tenant's resource stays the tenant's when an operator without a tenant edits it."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

import msgspec
from conformance_examples import (
    FAR,
    JOB,
    Prepared,
    bodies,
    body_schema,
    document,
    prepared,
    routes,
    succeeded,
    tenant_writes,
)
from conformance_site import Caller, Site, require_none

from cluster.machine import snapshot

FAILURES = {"watch": "failures", "limit": 1}
# Further definitions, whose meaning depends on the tenant.
DEFINITIONS: dict[str, list[Any]] = {
    "/v1/alerts/{name}": [
        FAILURES | {scope: subject}
        for scope, subject in (("task", "t"), ("task", "*"), ("queue", "*"), ("schedule", "*"))
    ],
    "/v1/schedules/{schedule_id}": [
        JOB | FAR | {"keys": {"api": "x"}, "locks": ["l"], "on_failure": JOB},
        {"workflow": {"name": "w", "steps": [{"id": "a", **JOB}]}, **FAR},
    ],
}
NO_EDITS = {
    "PUT /v1/apps/{name}/pin": "An application belongs to the tenant of the API key.",
    "PUT /v1/locks/{name}": "It renews a lease.",
    "PUT /v1/secrets/{name}": "Only its name has the tenant, and its value is encrypted anew.",
}
# These sections record which key has sent a request, or has chosen a schedule's options.
OF_AUTHORS = ("audit", "key_uses", "keys", "schedule_omissions")
AUTHOR_TAG = r"\x1eby="


def edits() -> list[str]:
    """Returns the routes that edit a resource, without those by which workers report."""
    found = set(routes("PUT", "PATCH")) & set(tenant_writes())
    return sorted(each for each in found - NO_EDITS.keys() if "{job_id}/" not in each)


def _texts(value: Any) -> Iterator[str | bytes]:
    if isinstance(value, dict):
        value = [*value.items()]
    if isinstance(value, list | tuple):
        for inner in value:
            yield from _texts(inner)
    elif isinstance(value, str | bytes) and value and AUTHOR_TAG not in repr(value):
        yield value


def stored_texts(site: Site) -> Counter[tuple[str, str | bytes]]:
    """Counts the texts of the replicated state, each with its section."""
    found = Counter[tuple[str, str | bytes]]()
    for record in snapshot.dump(site.node.raft.state):
        section, rows = msgspec.msgpack.decode(record[4:])
        if not section.startswith(OF_AUTHORS):
            found.update((section, text) for text in _texts(rows))
    return found


def _full_path(request: Prepared) -> str:
    """Returns the path under which a key without a tenant finds the tenant's resource."""
    if "{job_id}" in request.route:
        return request.path
    _, version, kind, rest = request.path.split("/", 3)
    return f"/{version}/{kind}/red.{rest}"


def _fields(route: str) -> set[str]:
    schema = body_schema(route) or {}
    name = schema.get("$ref", "").rpartition("/")[2]
    return set(document()["components"]["schemas"].get(name, schema).get("properties", ()))


async def _edits_of(site: Site, route: str, created: Prepared, path: str) -> list[Any]:
    """Returns bodies that change nothing: each field that the operator reads, for a PATCH. A PUT
    gets the fields that the tenant sent, as the operator reads them."""
    answer = await site.admin.request("GET", path)
    shown = answer.json if answer.status == 200 else {}
    shown = {name: value for name, value in shown.items() if value is not None}
    if route.startswith("PUT"):
        sent = created.body
        return [sent and {name: shown.get(name, sent[name]) for name in sent}]
    if "workflow" in shown:
        del shown["name"]  # A task of this name would replace the workflow.
        del shown["queue"]  # Only its steps have queues.
    return [{name: shown[name]} for name in sorted(_fields(route) & shown.keys())]


async def owner_faults(site: Site, owner: Caller, route: str) -> list[str]:
    method, template = route.split()
    creating = f"PUT {template}" if f"PUT {template}" in edits() else route
    faults = []
    for definition in [*bodies(creating), *DEFINITIONS.get(template, ())]:
        created = await prepared(creating, owner, definition)
        assert succeeded(answer := await created.send(owner)), answer.raw
        path = _full_path(created)
        for body in await _edits_of(site, route, created, path):
            before = stored_texts(site)
            answer = await site.admin.request(method, path, body)
            if lost := before - stored_texts(site):
                faults.append(f"{route} with {body} has replaced {sorted(map(str, lost))}")
            elif not succeeded(answer):
                faults.append(f"{route} with {body} was refused: {answer.raw!r}")
    return faults


async def test_an_operator_who_saves_what_it_reads_changes_nothing(site: Site) -> None:
    owner = await site.tenant("red")
    require_none([fault for route in edits() for fault in await owner_faults(site, owner, route)])


async def test_an_operator_may_write_full_names_into_a_tenants_definition(site: Site) -> None:
    owner = await site.tenant("red")
    job = {"name": "t", "queue": "mail", "locks": ["l"], "payload": {"queue": "red.mail"}}
    full_job = job | {"queue": "red.mail", "locks": ["red.l"]}
    for caller, name, step in ((owner, "x", job), (site.admin, "red.x", full_job)):
        workflow = {"name": "w", "steps": [{"id": "a", **step}]}
        await caller.must("PUT", f"/v1/schedules/{name}", {"workflow": workflow, **FAR})
        rule = {"event": name, "job": {"name": "t", "queue": step["queue"]}}
        await caller.must("PUT", f"/v1/rules/{name}", rule)
    assert (await owner.must("GET", "/v1/schedules/x"))["workflow"]["steps"] == [{"id": "a", **job}]
    await owner.must("POST", "/v1/events/x", {})
    (started,) = (await owner.must("GET", "/v1/jobs?status=pending"))["items"]
    assert started["queue"] == "mail"


async def test_another_task_of_a_tenants_alert_is_the_tenants_too(site: Site) -> None:
    owner = await site.tenant("red")
    await owner.must("PUT", "/v1/alerts/x", FAILURES | {"task": "t"})
    changed = await site.admin.must("PATCH", "/v1/alerts/red.x", {"task": "other"})
    assert changed["task"] == "red.other"
