"""Takes every field of a job request through every way of copying a job.

The copy must be stored like a job that was submitted directly. The comparison reads the replicated
state, so it does not depend on the converters under test. Add a new field to `OPTIONS`.
"""

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import pytest
from api_fakes import Api, serving
from msgspec.structs import asdict, replace
from tenants_rig import Tenants

import quorate
from cluster.actors.workers.connection_types import AttemptError
from cluster.machine import feature_level_support as levels
from cluster.machine import snapshot, views
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.jobs.storage.rows import JobExtra
from cluster.machine.stored.jobs.tables.links import CALLBACKS
from cluster.machine.stored.workers.capability_labels import REQUIRED
from quorate.clients.job_request_builder import DURATION_FIELDS, NeedsOptions
from quorate.wire.jobs import JobRequest
from quorate.wire.parsing.app_release_label import RELEASE_LABEL
from quorate.wire.parsing.encoded_attributes import (
    ORIGIN_TAGS,
    WORKFLOW_TAG,
    split_traceparent,
    templates_in,
)
from quorate.wire.parsing.job_fields import CallbackRequest, TaskOptions
from quorate.wire.schedules import ScheduleDefinition
from quorate.wire.triggered_jobs import StartedRequest

Body = dict[str, Any]

OPTIONS: Body = {
    "queue": "mail",
    "priority": 2,
    "max_retries": 0,
    "retry": {"strategy": "linear", "base_seconds": 1.5, "max_seconds": 70, "jitter": False},
    "timeout_seconds": 12.5,
    "progress_timeout_seconds": 6.5,
    "queue_timeout_seconds": 7_000,
    "total_timeout_seconds": 9_000,
    "tags": ["b", "ä"],
    "keys": {"customer": "c1", "region": "eu"},
    "costs": {"customer": 7},
    "resources": {"gpu": 0.5},
    "requires": {"zone": "eu"},
    "avoids": {"disk": "slow"},
    "prefers": {"rack": "r1"},
    "description": "A letter",
    "metadata": {"order": "42"},
}
# Some fields exclude each other, so it takes several requests to use them all.
REQUESTS: dict[str, Body] = {
    "options": {
        **OPTIONS,
        "name": "t",
        "payload": {"n": 1},
        "payload_types": '["dict",{"n":["Decimal"]}]',
        "delay_seconds": 3_000,
        "unique_key": "two\nlines",
        "unique_ttl_seconds": 50,
        "release": "v1",
        "contract": "0123456789ab;letter",
        "traceparent": f"00-{'a1' * 16}-{'b2' * 8}-01",
        "logical_time": {"nominal_at": "2026-03-01T00:00:00Z", "timezone": "Europe/Rome"},
        "on_success": {**OPTIONS, "name": "next", "locks": ["a"], "on_failure": {"name": "last"}},
        "on_failure": {"name": "alarm", "payload": {"to": "ann"}},
    },
    "times": {
        "name": "t",
        "command": ["echo", "hi"],
        "run_at": "2040-01-01T00:00:00Z",
        "expires_at": "2041-01-01T00:00:00Z",
        "unique_key": "k",
        "on_conflict": "after",
        "delay_max_seconds": 2_000,
    },
    "links": {"name": "t", "max_retries": 0, "locks": ["db"], "depends_on": ["1"]},
}
FIELDS = {*JobRequest.__struct_fields__} - {"schedule", "timezone"}  # These two create no job.
START = {"delay_seconds", "run_at", "depends_on"}
EXPIRY = {"expires_at", "queue_timeout_seconds"}
UNIQUE = {"unique_key", "unique_ttl_seconds", "on_conflict", "delay_max_seconds"}
NOT_CLONED = START | EXPIRY | UNIQUE | {"release", "on_success", "on_failure"}
STILL_AHEAD = {"delay_seconds", "run_at", "expires_at", "queue_timeout_seconds"}
YEARLY = {"schedule": "@yearly"}


class Caller(NamedTuple):
    """A tenant's administrator, so that names have a prefix and jobs have a creator."""

    api: Api
    tenants: Tenants

    async def __call__(self, path: str, body: Any = None, method: str = "POST") -> Any:
        answer = await self.tenants("red", method, f"/v1/{path}", body)
        assert answer.status < 300, answer
        return answer.json

    def newest_job(self) -> Body:
        """Returns the stored form of the newest job, after it has been through a snapshot."""
        state = snapshot.load(snapshot.dump(self.api.node.raft.state))
        tables = state.tables
        rows = filter(None, map(tables.jobs.get, range(state.next_job_id)))
        job_id = max(row.id for row in rows if row.spec_row.spec.name != "alarm")
        view, row = views.job(state, job_id), tables.jobs.get(job_id)
        assert view is not None and row is not None
        extra = row.extra or JobExtra()
        payload, trace = split_traceparent(view.payload)
        callbacks: list[Any] = [
            tables.callbacks.get(w.id) for w in tables.watched.of(job_id) if w.kind == CALLBACKS
        ]
        if flow := tables.workflows.by_id.get(job_id - 1):  # It starts the follow-up jobs itself.
            callbacks = [plan for plan in flow.plans if plan.is_followed]
        assert len(templates_in(view.spec.tags)) <= 1
        times = view.run_at_ms, view.expires_at_ms, view.deadline_ms
        added_tags = (*ORIGIN_TAGS, WORKFLOW_TAG)
        return asdict(view.spec) | {
            "tags": [tag for tag in view.spec.visible_tags if not tag.startswith(added_tags)],
            # A follow-up job and the job of a rule also receive the cause of their start.
            "payload": without(msgspec.json.decode(payload) or {}, {"job", "event", "body"}),
            "trace": trace,
            "times": [round(max(ms - view.created_ms, 0), -6) for ms in times],
            "unique": (extra.unique_key, extra.unique_ttl_ms),
            "logical": None if view.schedule_id else extra.logical,
            "needs": (view.keys, view.wants, view.locks, view.notes),
            "follow-ups": [anonymous([c.on_success, c.on_failure]) for c in callbacks if c],
        }


def anonymous(jobs: list[Any]) -> list[Any]:
    return [
        job
        and asdict(job)
        | {"spec": job.spec.with_creator(None)}
        | {name: anonymous([getattr(job, name)]) for name in ("on_success", "on_failure")}
        for job in jobs
    ]


def without(body: Body, names: Collection[str]) -> Body:
    return {name: value for name, value in body.items() if name not in names}


@asynccontextmanager
async def new_cluster(folder: Path) -> AsyncIterator[Caller]:
    folder.mkdir()
    async with serving(folder) as api:
        call = Caller(api, Tenants(api))
        await call.tenants.open()
        await call("jobs", {"name": "dependency"})
        yield call


async def batch(call: Caller, job: Body) -> None:
    await call("jobs/batch", [{"name": "t"}, job])


async def patch(call: Caller, job: Body) -> None:
    await call(
        f"jobs/{(await call('jobs', job))['id']}", {"priority": job.get("priority", 5)}, "PATCH"
    )


async def clone(call: Caller, job: Body) -> None:
    await call(f"jobs/{(await call('jobs', job))['id']}/clone")


async def clone_cancelled_jobs(call: Caller, job: Body) -> None:
    await call(f"jobs/{(await call('jobs', job))['id']}/cancel")
    await call("jobs/clone", {"filter": {"status": "cancelled"}})


async def undo_cancellation(call: Caller, job: Body) -> None:
    cancelled = await call("jobs/cancel", {"ids": [(await call("jobs", job))["id"]]})
    await call(f"undo/{cancelled['undo']}")


async def retry(call: Caller, job: Body) -> None:
    job_id = int((await call("jobs", job))["id"])
    worker = await call.api.worker(
        queues=("red.mail", "red.default"),
        tasks=("t", "command"),
        labels={"zone": "eu", "resource.gpu": "1", RELEASE_LABEL: "v1"}
        | dict.fromkeys(REQUIRED, "true"),
    )
    await worker.take()
    await call.api.node.registry.fail(
        worker.id, [AttemptError(job_id, 1, "E", "", retryable=False)]
    )
    await call.api.node.registry.leave(worker.id)
    await call(f"jobs/{job_id}/retry")


async def follow_up(call: Caller, job: Body) -> None:
    await call(f"jobs/{(await call('jobs', {'name': 'first', 'on_failure': job}))['id']}/cancel")


async def workflow_step(call: Caller, job: Body) -> None:
    await call("workflows", {"name": "w", "steps": [{"id": "a", **job}]})


async def job_with_schedule(call: Caller, job: Body) -> None:
    await call(f"schedules/{(await call('jobs', job | YEARLY))['id']}/trigger")


async def patched_schedule(call: Caller, job: Body) -> None:
    await call("schedules/a", job | YEARLY, "PUT")
    await call("schedules/a", {"overlap": "allow_all"}, "PATCH")
    await call("schedules/a/trigger")


async def exported_schedule(call: Caller, job: Body) -> None:
    shown = await call("schedules/a", job | YEARLY, "PUT")
    definition = {
        name: shown[name] for name in shown.keys() & ScheduleDefinition.__struct_encode_fields__
    }
    await call("schedules/b", definition, "PUT")
    await call("schedules/b/trigger")


async def declare(call: Caller, job: Body) -> None:
    await call("tasks", {"queues": ["default", "mail"], "tasks": {"t": without(job, {"name"})}})


async def task_defaults(call: Caller, job: Body) -> None:
    await declare(call, job)
    await call("jobs", {"name": "t"})


async def task_defaults_in_batch(call: Caller, job: Body) -> None:
    """The last job must not get the defaults that were computed for the jobs before it."""
    await declare(call, job)
    own: list[Body] = [{"metadata": {}}, {"description": "own"}, {"keys": {"own": "1"}}]
    stored = []
    for fields in own:
        await call("jobs/batch", [{"name": "t", **fields}, {"name": "t"}])
        stored.append(call.newest_job())
    assert stored == stored[:1] * len(own)


async def task_defaults_in_schedule(call: Caller, job: Body) -> None:
    await call("schedules/a", {"name": "t", **YEARLY}, "PUT")
    await declare(call, job)
    await call("schedules/a/trigger")


async def event_rule(call: Caller, job: Body) -> None:
    await call("rules/r", {"event": "e", "job": job}, "PUT")
    await call("events/e", {})


async def template(call: Caller, job: Body) -> None:
    await call("templates/a", {"job": job}, "PUT")
    await call("templates/a/submit", {})


async def template_migration(call: Caller, job: Body) -> None:
    """The options are parameters, which the migration must read back from the stored job."""
    values = {name: job[name] for name in job.keys() & {*OPTIONS, "release"}}
    parameters = {name: {"type": "any", "example": value} for name, value in values.items()}
    placed = job | {name: {"$param": name} for name in values}
    await call("templates/a", {"job": placed, "parameters": parameters}, "PUT")
    await call("templates/a", {"job": placed | {"name": "old"}, "parameters": parameters}, "PUT")
    await call("templates/a/submit", {"parameters": values})
    done = await call("templates/a/activate", {"version": 1, "pending": True})
    assert done["jobs_changed"] == 1, done


class Way(NamedTuple):
    copy: Callable[[Caller, Body], Awaitable[None]]
    takes: Collection[str] = FIELDS
    drops: Collection[str] = ()  # on purpose


LATER, DECLARED = CallbackRequest.__struct_fields__, ("name", *TaskOptions.__struct_fields__)
SCHEDULED = {*LATER} - {"contract"}  # A schedule refuses a contract.
WAYS = [
    Way(batch),
    Way(patch),
    Way(clone, drops=NOT_CLONED),
    Way(clone_cancelled_jobs, drops=NOT_CLONED - STILL_AHEAD | {"logical_time"}),
    Way(undo_cancellation),
    Way(retry, FIELDS - START, drops={"total_timeout_seconds", "release"}),
    Way(follow_up, LATER),
    Way(workflow_step, LATER),
    Way(job_with_schedule, SCHEDULED),
    Way(patched_schedule, SCHEDULED),
    Way(exported_schedule, SCHEDULED),
    Way(task_defaults, DECLARED),
    Way(task_defaults_in_batch, {*DECLARED} - {"locks"}),
    Way(task_defaults_in_schedule, DECLARED),
    Way(event_rule, {*StartedRequest.__struct_fields__} - UNIQUE - {"payload", "command"}),
    Way(template),
    Way(template_migration),
]


def test_every_field_has_a_sample() -> None:
    assert set().union(*REQUESTS.values()) == FIELDS


def test_the_sdk_has_every_field() -> None:
    assert {*quorate.JobRequest.__struct_fields__} == FIELDS - {"command", "release"}
    keywords = inspect.signature(quorate.Scheduler.task).parameters.keys()
    options = keywords & NeedsOptions.__annotations__.keys() - {"release"}
    # The SDK derives these from `keys` and from the application. Limits are no options of a job.
    declared = {*TaskOptions.__struct_fields__} - {"key_paths", "shard_by", "limits"}
    assert {DURATION_FIELDS.get(name, name) for name in options} == declared


async def test_the_comparison_sees_every_option(tmp_path: Path) -> None:
    async with new_cluster(tmp_path / "node") as call:
        await call("jobs", {"name": "t", **OPTIONS})
        complete = call.newest_job()
        for name in OPTIONS:
            omitted = {name, "costs"} if name == "keys" else {name}
            await call("jobs", {"name": "t", **without(OPTIONS, omitted)})
            assert call.newest_job() != complete, name


@pytest.mark.parametrize("sample", REQUESTS)
@pytest.mark.parametrize("way", WAYS, ids=lambda way: way.copy.__name__)
async def test_a_copy_keeps_every_field(tmp_path: Path, way: Way, sample: str) -> None:
    job = without(REQUESTS[sample], FIELDS - {*way.takes})
    async with new_cluster(tmp_path / "direct") as call:
        await call("jobs", without(job, way.drops))
        expected = call.newest_job()
    async with new_cluster(tmp_path / "copied") as call:
        await way.copy(call, job)
        copied = call.newest_job()
    if way.copy is exported_schedule:  # An export spells out every `max_retries`.
        assert without_own_retries(copied) == without_own_retries(expected)
    else:
        assert copied == expected


def without_own_retries(value: Any) -> Any:
    if isinstance(value, JobSpec):
        return replace(value, has_own_retries=False)
    if isinstance(value, dict):
        return {k: without_own_retries(v) for k, v in value.items() if k != "has_own_retries"}
    return [*map(without_own_retries, value)] if isinstance(value, list) else value


async def test_a_new_option_is_refused_below_its_level(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The priority stands in for an option that the newest level has added."""
    monkeypatch.setitem(levels.FIELD_LEVELS, "JobSpec.priority", levels.HIGHEST_LEVEL)
    monkeypatch.setattr(levels, "_fields_to_check", levels._fields_to_check.__wrapped__)
    uncached = levels.highest_level_needed.__wrapped__
    monkeypatch.setattr("cluster.actors.proposals.proposer.highest_level_needed", uncached)
    monkeypatch.setattr("cluster.actors.proposals.submission_merging.HAS_LATER_OPTIONS", True)
    api.node.set_level(levels.HIGHEST_LEVEL - 1)
    worker, job = await api.worker(slots=1), {"name": "t", "priority": 1}
    answers = [
        await api("POST", "/v1/jobs", job),
        await api("POST", "/v1/jobs", job, Idempotency_Key="k"),
        await api("POST", "/v1/jobs", job | {"description": "not merged"}),
    ]
    assert [answer.code for answer in answers] == ["feature_level"] * 3
    job_id = await api.submit()
    assert [str(each.job_id) for each in await worker.take()] == [job_id]
