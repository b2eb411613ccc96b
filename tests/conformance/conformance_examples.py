"""A request that succeeds for every route of the OpenAPI document.

A route without an entry in `EXAMPLES` gets its body from `route_bodies`, or else the smallest one
that its schema allows. The resource that its path names is created first: see `_subject_of`.
"""

import re
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, NamedTuple

from conformance_site import Answer, Caller
from route_bodies import BODIES

from cluster.api.http.route_table import TABLE
from cluster.machine.stored.alerts.commands import MoveIncident
from cluster.services.access.principals import Principal
from cluster.services.access.role_permissions import ROLES
from quorate.wire.applications import VERSION_LABEL
from tests.api.openapi_document import document

Names = dict[str, Any]  # values for the `{placeholders}` of a path and of a body
Subject = Callable[[Caller], Awaitable[Names]]
Pointer = tuple[str | int, ...]

FAR = {"every_seconds": 86_400 * 365}
JOB = {"name": "t", "queue": "{queue}"}
QUESTION = {"text": "ok?", "schema": {"enum": ["yes", "no"]}}
HOOK_SECRET = "x" * 16


def routes(*methods: str) -> list[str]:
    """Returns the routes that have one of these methods, such as `POST /v1/jobs`."""
    paths = document()["paths"]
    return [f"{m} {path}" for path in paths for m in methods if m.lower() in paths[path]]


def writes() -> list[str]:
    return routes("POST", "PUT", "PATCH", "DELETE")


def operation(route: str) -> dict[str, Any]:
    method, path = route.split()
    return document()["paths"][path][method.lower()]


def is_for_tenants(route: str) -> bool:
    """Whether the admin of a tenant may use the route."""
    admin = Principal("k", "k", "admin", ROLES["admin"], True, frozenset({"t.*"}))
    (row,) = (row for row in TABLE if f"{row.method} {row.path}" == route)
    return row.need.is_open or admin._replace(tenant="t", prefix="t.").may(row.need)


# -- the resources that requests refer to --------------------------------------------------------


async def nothing(caller: Caller) -> Names:
    return {}


async def pending_job(caller: Caller, **fields: Any) -> Names:
    task = caller.new_name()
    job = {"name": task, "queue": caller.queue, "tags": ["all"], **fields}
    return {"task": task, "job_id": (await caller.must("POST", "/v1/jobs", job))["job_id"]}


async def worker(caller: Caller, task: str = "") -> Names:
    task = task or caller.new_name()
    offer = {
        "speaks": ["resize"],
        "queues": [caller.queue],
        "tasks": [task],
        "labels": {"pool": f"pool-{task}"},
    }
    return {"worker_id": (await caller.must("POST", "/v1/workers", offer))["worker_id"]}


async def taken(caller: Caller, task: str) -> Names:
    names = await worker(caller, task)
    polled = await caller.must("POST", f"/v1/workers/{names['worker_id']}/poll", {"wait": 20})
    (job,) = polled["jobs"]
    return names | {"job_id": job["job_id"], "attempt": job["attempt"]}


async def running_job(caller: Caller, **fields: Any) -> Names:
    return await taken(caller, (await pending_job(caller, **fields))["task"])


async def _failed(caller: Caller, names: Names) -> Names:
    failure = {"attempt": names["attempt"], "error": "e", "retryable": False}
    await caller.must("PUT", f"/v1/jobs/{names['job_id']}/fail", failure)
    return names


async def dead_job(caller: Caller) -> Names:
    return await _failed(caller, await running_job(caller))


async def keyed_job(caller: Caller) -> Names:
    return await running_job(caller, keys={"api": "x"}, costs={"api": 2})


async def workflow(caller: Caller) -> Names:
    task = caller.new_name()
    flow = {"name": "w", "steps": [{"id": "a", "name": task, "queue": caller.queue}]}
    return {"task": task, "workflow_id": (await caller.must("POST", "/v1/workflows", flow))["id"]}


async def failed_workflow(caller: Caller) -> Names:
    names = await workflow(caller)
    return names | await _failed(caller, await taken(caller, names["task"]))


async def question(caller: Caller) -> Names:
    names = await running_job(caller)
    to = (await stored("/v1/channels/{name}")(caller))["name"]  # only a channel gives it a link
    to = to.removeprefix(caller.prefix)  # A function always uses the names of its own tenant.
    move = _filled(MOVE | {"kind": "wait", "wait": 1, "question": QUESTION | {"to": to}}, names)
    moved = await caller.must("POST", "/v1/steps", {"moves": [move]})
    assert not moved["moves"][0].get("code"), moved
    listed = await caller.must("GET", "/v1/questions?limit=500")
    (asked,) = (each for each in listed["items"] if each["job_id"] == names["job_id"])
    row = caller.site.node.raft.state.tables.functions.questions.find(int(asked["id"]))
    secret = caller.site.node.parts.data_keys.decrypt_text(row.secret)
    return names | {"question_id": asked["id"], "link": f"{row.id}-{secret}"}


async def incident(caller: Caller) -> Names:
    """A firing incident. The leader would take seconds to open one."""
    name = (await stored("/v1/alerts/{name}")(caller))["name"]
    node, alert = caller.site.node, f"{caller.tenant}.{name}".lstrip(".")
    subject = node.raft.state.tables.alerts.find(alert).subject
    await node.proposer.propose(MoveIncident(alert, subject, "firing", 0, "it is full"))
    return {"incident_id": str(node.raft.state.tables.incidents.find(alert, subject).id)}


async def job_with_key(caller: Caller) -> Names:
    key = caller.new_name()
    return await pending_job(caller, unique_key=key) | {"unique_key": key}


async def undo_entry(caller: Caller) -> Names:
    chosen = {"ids": [(await pending_job(caller))["job_id"]]}
    return {"undo_id": (await caller.must("POST", "/v1/jobs/cancel", chosen))["undo"]}


async def access_key(caller: Caller) -> Names:
    made = await caller.must("POST", "/v1/keys", {"name": "k", "role": "viewer"})
    return {"key_id": made["id"]}


async def old_schedule(caller: Caller) -> Names:
    name = caller.new_name()
    yearly = {"name": "t", "queue": caller.queue, "schedule": "0 0 29 2 *"}
    await caller.must("PUT", f"/v1/schedules/{name}", yearly)
    return {"schedule_id": name}


async def triggered_workflow(caller: Caller) -> Names:
    name = caller.new_name()
    flow = {"name": "w", "steps": [{"id": "a", "name": name, "queue": caller.queue}]}
    await caller.must("PUT", f"/v1/schedules/{name}", {"workflow": flow, **FAR})
    await caller.must("POST", f"/v1/schedules/{name}/trigger", {})
    return {"schedule_id": name}


async def backfill(caller: Caller) -> Names:
    begun = await prepared("POST /v1/schedules/{schedule_id}/backfill", caller)
    return begun.names | {
        "backfill_id": (await caller.must("POST", begun.path, begun.body))["backfill_id"]
    }


async def held_lock(caller: Caller) -> Names:
    name = caller.new_name()
    await caller.must("POST", f"/v1/locks/{name}", {"owner": "o", "ttl_seconds": 600})
    return {"name": name}


async def own_queue(caller: Caller) -> Names:
    return await pending_job(caller) | {"name": caller.queue}


async def other_queue(caller: Caller) -> Names:
    """A queue that can be paused without holding up the jobs of other examples."""
    return {"name": caller.new_name()}


async def checkin(caller: Caller) -> Names:
    name = caller.new_name()
    made = await caller.must("PUT", f"/v1/checkins/{name}", FAR)
    *_, name, secret = made["path"].split("/")
    return {"name": name, "secret": secret, "ending": "fail"}


async def hook(caller: Caller) -> Names:
    names = await stored("/v1/hooks/{name}")(caller)
    return {"name": f"{caller.tenant}.{names['name']}".lstrip(".")}


async def pool(caller: Caller) -> Names:
    for _ in range(2):
        await worker(caller, caller.named("pooled"))
    return {"pool": f"pool-{caller.named('pooled')}"}


async def tagged_template(caller: Caller) -> Names:
    tagged = await prepared("PUT /v1/templates/{name}/tags/{tag}", caller)
    await tagged.send(caller)
    return tagged.names


async def declared_task(caller: Caller) -> Names:
    name = caller.new_name()
    declared = {
        "queues": [caller.queue],
        "tasks": {name.removeprefix(caller.prefix): {"max_retries": 9}},
    }
    await caller.must("POST", "/v1/tasks", declared)
    return {"name": name}


async def new_application(caller: Caller) -> Names:
    """An application belongs to the tenant of the API key, so its name has no prefix."""
    return {"name": caller.new_name().removeprefix(caller.prefix)}


async def application(caller: Caller) -> Names:
    """An application with a current version, whose worker has left."""
    request = await prepared(ANNOUNCE, caller)
    announced = await caller.must(request.method, request.path, request.body)
    assert announced["is_current"], announced
    labels = {VERSION_LABEL: announced["label"]}
    offer = {
        "speaks": [],
        "queues": [caller.queue],
        "tasks": [request.names["name"]],
        "labels": labels,
    }
    registered = await caller.must("POST", "/v1/workers", offer)
    await caller.must("DELETE", f"/v1/workers/{registered['worker_id']}")
    return request.names | {"version": announced["version"]}


async def pinned_application(caller: Caller) -> Names:
    pinned = await prepared("PUT /v1/apps/{name}/pin", caller)
    await caller.must(pinned.method, pinned.path, pinned.body)
    return pinned.names


async def deployed_application(caller: Caller) -> Names:
    """An application with a current and an earlier release."""
    deployed = await prepared("POST /v1/apps/{name}/deploy", caller)
    for release in ("1", "2"):
        manifest = deployed.body["manifest"] | {"release": release}
        await caller.must(deployed.method, deployed.path, {"manifest": manifest})
    return deployed.names


async def admitted_application(caller: Caller) -> Names:
    """An application whose first release is a canary, and has a worker."""
    request = await prepared(ANNOUNCE, caller)
    name = request.names["name"]
    version = request.body | {"manifest": request.body["manifest"] | {"release": "1"}}
    await caller.must("POST", f"/v1/apps/{name}/deploy", version | {"canary": True})
    announced = await caller.must(request.method, request.path, version | {"starts_worker": True})
    labels = {VERSION_LABEL: announced["label"]}
    offer = {"speaks": [], "queues": [caller.queue], "tasks": [name], "labels": labels}
    await caller.must("POST", "/v1/workers", offer)
    return request.names


def stored(path: str) -> Subject:
    """Returns a subject that creates its resource with a PUT to `path`."""

    async def make(caller: Caller) -> Names:
        request = await prepared(f"PUT {path}", caller)
        await caller.must(request.method, request.path, request.body)
        return request.names

    return make


BY_PLACEHOLDER: dict[str, Subject] = {
    "backfill_id": backfill, "job_id": pending_job, "worker_id": worker, "workflow_id": workflow,
    "question_id": question, "link": question, "undo_id": undo_entry, "key_id": access_key,
    "secret": checkin, "incident_id": incident,
}  # fmt: skip


def _subject_of(route: str) -> Subject:
    """Returns the function that creates a route's resource, chosen by the path's placeholders. A
    resource that is stored by name needs no entry, because its own PUT creates it."""
    path = route.split()[1]
    for placeholder, subject in BY_PLACEHOLDER.items():
        if f"{{{placeholder}}}" in path:
            return subject
    resource = re.match(r"[^{]*\{\w+\}", path)
    if resource and f"PUT {resource[0]}" in writes() and route != f"PUT {resource[0]}":
        return stored(resource[0])
    return nothing


# -- the requests --------------------------------------------------------------------------------


class Example(NamedTuple):
    """A request for one route. `variants` are further bodies that the schema cannot suggest."""

    subject: Subject | None = None
    body: Any = None
    variants: tuple[Any, ...] = ()
    query: str = ""
    headers: dict[str, str] = {}  # noqa: RUF012


ATTEMPT = {"attempt": "{attempt}"}
MOVE = {"job_id": "{job_id}", **ATTEMPT, "number": 1, "name": "step"}
ALL = {"filter": {"tag": "all"}}
LINKED = {"on_failure": JOB, "locks": ["{name}"], "keys": {"api": "x"}, "description": "d"}
DECLARED = {"queues": ["{queue}"], "tasks": {"{name}": {"on_failure": {**JOB, "payload": {}}}}}
FLOW = {"name": "w", "steps": [{"id": "a", **JOB}]}
FLOWS = (
    {"name": "w", "steps": [{"id": "a", **JOB, "each": ["item"]}]},
    {
        "name": "w",
        "steps": [
            {"id": "a", "queue": "{queue}", "wait_for": {"event": "{name}"}},
            {"id": "b", **JOB},
        ],
    },
    {"name": "w", "steps": [{"id": "a", "workflow": [{"id": "b", **JOB}]}]},
)
CALL = {**JOB, "payload": {"to": "p"}}
CALLS = {"name": "{name}", "steps": [{"id": "a", **CALL}]}
MANIFEST = {
    "release": "1",
    "queues": ["{queue}"],
    "tasks": {
        "{name}": {
            "parameters": [{"name": "to", "type": "str"}],
            "options": {"queue": "{queue}", "on_failure": CALL},
        }
    },
    "schedules": {"{name}": CALL | FAR},
    "rules": {"{name}": {"event": "{name}", "job": JOB, "when": [{"op": "==", "value": "b"}]}},
    "templates": {"{name}": {"job": CALL}},
    "workflows": {"{name}": {"definition": CALLS, "fixed": ["a"]}},
}
VERSION = {"manifest": MANIFEST, "queues": ["{queue}"]}
OTHER_VERSIONS = (
    {"manifest": MANIFEST | {"schedules": {"{name}": {"workflow": CALLS} | FAR}}},
    {"manifest": MANIFEST | {"schedules": {}}},
)
ANNOUNCE = "POST /v1/apps/{name}/versions"
EXAMPLES: dict[str, Example] = {
    ANNOUNCE: Example(new_application, VERSION, OTHER_VERSIONS),
    "POST /v1/apps/{name}/plan": Example(application, OTHER_VERSIONS[0]),
    "POST /v1/apps/{name}/deploy": Example(new_application, VERSION, OTHER_VERSIONS),
    "POST /v1/apps/{name}/promote": Example(admitted_application, {"release": "1"}),
    "POST /v1/apps/{name}/retire": Example(deployed_application, {"release": "1"}),
    "PUT /v1/apps/{name}/pin": Example(application, {"version": "{version}"}),
    "DELETE /v1/apps/{name}/pin": Example(pinned_application),
    "DELETE /v1/apps/{name}": Example(application),
    "POST /v1/jobs": Example(body=JOB, variants=({**JOB, "unique_key": "{name}", **LINKED},)),
    "POST /v1/jobs/batch": Example(body={"jobs": [JOB]}),
    "POST /v1/jobs/cancel": Example(pending_job, ALL),
    "POST /v1/jobs/retry": Example(dead_job, ALL),
    "POST /v1/jobs/status": Example(pending_job, ALL),
    "POST /v1/jobs/clone": Example(dead_job, {"filter": {"tag": "all", "status": "failed"}}),
    "POST /v1/jobs/{job_id}/retry": Example(dead_job, {}),
    "POST /v1/jobs/{job_id}/clone": Example(dead_job, {}),
    "POST /v1/dlq/replay": Example(dead_job),
    "POST /v1/jobs/erase": Example(dead_job, {"ids": ["{job_id}"]}),
    "POST /v1/dlq/purge": Example(dead_job),
    "POST /v1/workers/{worker_id}/complete": Example(
        running_job, {"jobs": [{"job_id": "{job_id}", **ATTEMPT}]}
    ),
    "PUT /v1/jobs/{job_id}/complete": Example(running_job, ATTEMPT),
    "PUT /v1/jobs/{job_id}/fail": Example(running_job, {**ATTEMPT, "error": "e"}),
    "PUT /v1/jobs/{job_id}/progress": Example(running_job, {**ATTEMPT, "fraction": 0.5}),
    "PUT /v1/jobs/{job_id}/checkpoint": Example(running_job, {**ATTEMPT, "checkpoint": "c"}),
    "PUT /v1/jobs/{job_id}/release": Example(running_job, ATTEMPT),
    "PUT /v1/jobs/{job_id}/log": Example(running_job, {**ATTEMPT, "text": "a line"}),
    "PUT /v1/jobs/{job_id}/pieces": Example(running_job, {**ATTEMPT, "pieces": ["a word"]}),
    "PUT /v1/jobs/{job_id}/used": Example(keyed_job, {**ATTEMPT, "used": {"api": 1}}),
    "PUT /v1/jobs/{job_id}/waits": Example(running_job, {**ATTEMPT, "lock": "l"}),
    "POST /v1/jobs/{job_id}/secrets": Example(running_job, ATTEMPT),
    "POST /v1/steps": Example(
        running_job,
        {"moves": [{**MOVE, "kind": "completed", "value": 1}]},
        (
            {"moves": [{**MOVE, "kind": "publish", "events": ["state"], "value": 1}]},
            {"moves": [{**MOVE, "kind": "receive", "wait": 1, "events": ["never"]}]},
            {"moves": [{**MOVE, "kind": "again", "value": 1}]},
            {"moves": [{**MOVE, "kind": "wait", "wait": 1, "events": ["never"]}]},
            {"moves": [{**MOVE, "kind": "wait", "wait": 1, "question": QUESTION}]},
            *(
                {"moves": [{**MOVE, "kind": "call", "wait": 1, "value": call}]}
                for call in (
                    {"job": {**JOB, "payload": "p"}},
                    {"job": {**JOB, "on_failure": {**JOB, "payload": {}}}},
                    {"job": JOB, "undo": {**JOB, "payload": {}}},
                )
            ),
        ),
    ),
    "POST /v1/jobs/{job_id}/messages": Example(body={"payload": "p"}),
    "POST /v1/messages": Example(
        job_with_key,
        {"payload": "p", "job": {**JOB, "unique_key": "{name}"}},
        ({"payload": "p", "task": "{task}", "unique_key": "{unique_key}", "queue": "{queue}"},),
    ),
    "POST /v1/broker/messages": Example(body=JOB),
    "POST /v1/broker/revocations": Example(body={"task_ids": ["t"]}),
    "POST /v1/broker/records/replace": Example(body={"name": "{name}", "payload": "p"}),
    "POST /v1/broker/records": Example(body={"put": {"name": "{name}", "payload": "p"}}),
    "POST /v1/broker/broadcasts": Example(body={"items": [{"topic": "t", "payload": "p"}]}),
    "POST /v1/cluster/history/read": Example(body={"read": "gA=="}),
    "POST /v1/store/jobs": Example(running_job, {"job_ids": ["{job_id}"]}),
    "POST /v1/workers": Example(body={"speaks": [], "tasks": ["idle"], "queues": ["{queue}"]}),
    "POST /v1/tasks": Example(body=DECLARED),
    "DELETE /v1/tasks/{name}/options": Example(declared_task),
    "POST /v1/workers/release": Example(pool, {"pool": "{pool}", "count": 1}),
    "POST /v1/workflows": Example(body=FLOW, variants=FLOWS),
    "POST /v1/workflows/erase": Example(failed_workflow, {"ids": ["{workflow_id}"]}),
    "POST /v1/workflows/{workflow_id}/retry": Example(failed_workflow),
    "POST /v1/workflows/{workflow_id}/rerun": Example(failed_workflow, {"steps": ["a"]}),
    "POST /v1/workflows/{workflow_id}/mark": Example(failed_workflow, {"step": "a", "output": 1}),
    "POST /v1/schedules": Example(body=JOB | FAR),
    "PUT /v1/schedules/{schedule_id}": Example(
        body=JOB | FAR, variants=(JOB | FAR | LINKED, *({"workflow": w} | FAR for w in FLOWS))
    ),
    "POST /v1/schedules/{schedule_id}/trigger": Example(body={"overlap": "allow_all"}),
    "POST /v1/schedules/{schedule_id}/rerun": Example(
        triggered_workflow, {"from": "2000-01-01", "to": "2200-01-01"}
    ),
    "POST /v1/schedules/{schedule_id}/backfill": Example(
        old_schedule,
        {"from": "2000-01-01T00:00:00Z", "to": "2025-01-01T00:00:00Z", "per_minute": 1}
    ),
    "PUT /v1/templates/{name}": Example(
        body={"job": CALL}, variants=({"schedule": CALL | FAR}, {"workflow": CALLS})
    ),
    "DELETE /v1/templates/{name}/tags/{tag}": Example(tagged_template),
    "PUT /v1/rules/{name}": Example(
        body={"event": "{name}", "job": JOB},
        variants=({"event": "{name}", "job": JOB, "when": [{"op": "==", "value": "b"}]},),
    ),
    "POST /v1/events/{name}": Example(stored("/v1/rules/{name}"), {"payload": "p"}),
    "PUT /v1/hooks/{name}": Example(body={"sender": "token", "secret": HOOK_SECRET, "job": JOB}),
    "POST /v1/hooks/{name}": Example(hook, {"body": "b"}, headers={"X-Gitlab-Token": HOOK_SECRET}),
    "POST /v1/checkins/{name}/{secret}": Example(body={"body": "b"}),
    "POST /v1/checkins/{name}/{secret}/{ending}": Example(body={"body": "b"}),
    "PUT /v1/secrets/{name}": Example(variants=({"value": "x" * 8, "tasks": ["t"]},)),
    "PUT /v1/channels/{name}": Example(body={"kind": "webhook", "url": "{receiver}"}),
    "PUT /v1/alerts/{name}": Example(body={"watch": "waiting", "limit": 10**6, "queue": "{queue}"}),
    "POST /v1/locks/{name}": Example(nothing, {"owner": "o", "ttl_seconds": 600}),
    "PUT /v1/locks/{name}": Example(held_lock, {"owner": "o", "ttl_seconds": 600}),
    "PATCH /v1/locks/{name}": Example(nothing),
    "DELETE /v1/locks/{name}": Example(held_lock, query="?owner=o"),
    "PATCH /v1/queues/{name}": Example(other_queue, {"paused": True, "concurrency": 5}),
    "POST /v1/queues/{name}/pause": Example(other_queue),
    "POST /v1/queues/{name}/purge": Example(own_queue),
}  # fmt: skip
# Routes that no check sends, and why.
NOT_SENT: dict[str, str] = {
    "POST /v1/access/init": "It works once, and every check has used it to open its cluster.",
    "POST /v1/access/login": "It needs an identity provider; see test_api_sign_on.",
    "POST /v1/channels/{name}/test": "It waits for a delivery, and stores nothing of the request.",
}


class Prepared(NamedTuple):
    """A request whose subject exists."""

    route: str
    method: str
    path: str
    body: Any
    headers: dict[str, str]
    names: Names

    async def send(self, caller: Caller, **headers: str) -> Answer:
        more = {name.replace("_", "-"): value for name, value in headers.items()}
        return await caller.request(self.method, self.path, self.body, self.headers | more)


def tenant_writes() -> list[str]:
    return [route for route in writes() if route not in NOT_SENT and is_for_tenants(route)]


def writes_of(caller: Caller) -> list[str]:
    """Returns the routes with which the caller can write a tenant's data. An application, and a
    name in the broker, always belong to the tenant of the API key."""
    of_the_key = re.compile("/v1/(apps|broker)/")
    return [each for each in tenant_writes() if not (caller.prefix and of_the_key.search(each))]


def bodies(route: str) -> list[Any]:
    """The example and its variants, with their placeholders."""
    example, schema = EXAMPLES.get(route, Example()), body_schema(route)
    usual = BODIES.get(route, None if schema is None else smallest(schema))
    return [usual if example.body is None else example.body, *example.variants]


async def prepared(route: str, owner: Caller, body: Any = None) -> Prepared:
    """Creates the route's subject as `owner` and builds the request, by default the example."""
    method, path = route.split()
    example = EXAMPLES.get(route, Example())
    names = {name: owner.new_name() for name in ("name", *re.findall(r"\{(\w+)\}", path))}
    names |= {"queue": owner.queue, "receiver": owner.site.receiver}
    names |= await (example.subject or _subject_of(route))(owner)
    body = _filled(bodies(route)[0] if body is None else body, names)
    path = path.format(**names) + example.query
    return Prepared(route, method, path, body, example.headers, names)


async def use_everything(caller: Caller) -> list[Prepared]:
    """Sends the example of each route that a tenant may use, and all variants."""
    done = []
    for route in writes_of(caller):
        for body in bodies(route):
            request = await prepared(route, caller, body)
            answer = await request.send(caller)
            assert succeeded(answer), f"{route} needs an entry in EXAMPLES: {answer.raw!r}"
            done.append(request)
    return done


def succeeded(answer: Answer) -> bool:
    """Returns whether a request succeeded. Some routes answer 200 with an error for each item."""
    return answer.status < 300 and not re.search(rb'"code":"\w', answer.raw)


def _filled(value: Any, names: Names) -> Any:
    if isinstance(value, dict):
        return {_filled(key, names): _filled(inner, names) for key, inner in value.items()}
    if isinstance(value, list):
        return [_filled(inner, names) for inner in value]
    found = isinstance(value, str) and re.fullmatch(r"\{(\w+)\}", value)
    return names[found[1]] if found else value


# -- what the schema allows beside the example ---------------------------------------------------


def body_schema(route: str) -> dict[str, Any] | None:
    content = operation(route).get("requestBody", {}).get("content", {})
    return content["application/json"]["schema"] if "application/json" in content else None


def _choices(schema: dict[str, Any]) -> list[dict[str, Any]]:
    """The alternatives of a schema, without null, with references resolved."""
    if "$ref" in schema:
        return _choices(document()["components"]["schemas"][schema["$ref"].rpartition("/")[2]])
    others = schema.get("anyOf") or schema.get("oneOf")
    if others and "properties" not in schema:
        return [choice for other in others for choice in _choices(other)]
    return [] if schema.get("type") == "null" else [schema]


def smallest(schema: dict[str, Any]) -> Any:
    first = _choices(schema)[0]
    if "enum" in first:
        return first["enum"][0]
    if "properties" in first:
        wanted = {*first.get("required", ()), *({"name"} & first["properties"].keys())}
        return {name: smallest(first["properties"][name]) for name in sorted(wanted)}
    return {"integer": 1, "number": 1, "boolean": False, "array": [], "object": {}}.get(
        first.get("type", ""), "t"
    )


class TextField(NamedTuple):
    """A place in a body that takes text: `body` has the text at `pointer`."""

    pointer: Pointer
    body: Any

    @property
    def name(self) -> str:
        return next((part for part in reversed(self.pointer) if isinstance(part, str)), "")


def text_fields(route: str, text: str) -> Iterator[TextField]:
    """Yields the route's bodies with `text` in one place each where the schema, or free-form JSON
    in the example, accepts text. Optional objects are added, two levels deep."""
    seen = set()
    for body in bodies(route):
        for pointer, changed in _with_text(body_schema(route) or {}, body, text, 2):
            if pointer not in seen or "value" in pointer:  # a step's value depends on its kind
                seen.add(pointer)
                yield TextField(pointer, changed)


def _with_text(
    schema: dict[str, Any], value: Any, text: str, depth: int
) -> Iterator[tuple[Pointer, Any]]:
    for choice in _choices(schema):
        kind = choice.get("type")
        if "enum" in choice or "const" in choice:
            continue
        if "properties" in choice and isinstance(value, dict | None):
            if value is None and not depth:
                continue
            base, below = (smallest(choice), depth - 1) if value is None else (value, depth)
            for name, inner in choice["properties"].items():
                for pointer, changed in _with_text(inner, base.get(name), text, below):
                    yield (name, *pointer), {**base, name: changed}
        elif kind == "array" and isinstance(value, list | None):
            first, *rest = value or [None]
            for pointer, changed in _with_text(choice.get("items", {}), first, text, depth):
                yield (0, *pointer), [changed, *rest]
        elif kind == "object" and isinstance(value, dict | None):
            yield from _with_text_in_entry(choice.get("additionalProperties"), value, text, depth)
        elif kind == "string":
            yield (), text
        elif kind is None:
            yield from _with_text_in_json(value, text)


def _with_text_in_entry(
    schema: Any, value: dict[str, Any] | None, text: str, depth: int
) -> Iterator[tuple[Pointer, Any]]:
    """Puts `text` into an object whose keys the user chooses. `schema` is that of its values."""
    schema = schema if isinstance(schema, dict) else {}
    if value and not {"type", "$ref", "anyOf"} & schema.keys():
        yield from _with_text_in_json(value, text)
        return
    name, given = next(iter((value or {"field": None}).items()))
    for pointer, changed in _with_text(schema, given, text, depth):
        yield pointer, {**(value or {}), name: changed}


def _with_text_in_json(value: Any, text: str) -> Iterator[tuple[Pointer, Any]]:
    """Puts `text` into free-form JSON, where only the example shows which fields matter."""
    if value and isinstance(value, dict):
        for name in value:
            for pointer, changed in _with_text_in_json(value[name], text):
                yield (name, *pointer), {**value, name: changed}
    elif value and isinstance(value, list) and isinstance(value[0], dict):
        for pointer, changed in _with_text_in_json(value[0], text):
            yield (0, *pointer), [changed, *value[1:]]
    else:
        yield (), text if isinstance(value, str) else {"text": text}
