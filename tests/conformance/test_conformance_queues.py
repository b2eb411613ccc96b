"""A key that is limited to some queues cannot cause work in others, directly or indirectly."""

from collections.abc import Iterator
from typing import Any

import pytest
from conformance_examples import (
    ANNOUNCE,
    MANIFEST,
    bodies,
    prepared,
    running_job,
    tenant_writes,
    text_fields,
)
from conformance_site import Caller, Site, require_none

from cluster.services.access import principals

OWN, OTHER = "mail", "forbiddenqueue"
# Routes that may change the other queue although the request shows the limited key, and why.
EXEMPT: dict[str, str] = {
    "POST /v1/hooks/{name}": "The hook's secret is the credential, and keys are not looked at.",
    "POST /v1/answers/{link}": "The link is the credential, and keys are not looked at.",
}


def _with_queue(value: Any, queue: str) -> Iterator[Any]:
    """Yields copies of the body, each with one `{queue}` placeholder replaced by `queue`."""
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            for changed in _with_queue(value[key], queue):
                copy = value.copy()
                copy[key] = changed
                yield copy
    elif value == "{queue}":
        yield queue


def _bodies_naming(route: str, queue: str) -> Iterator[Any]:
    for body in bodies(route):
        yield from _with_queue(body, queue)
    yield from (each.body for each in text_fields(route, queue) if each.name in ("queue", "queues"))


def _work(site: Site) -> tuple[Any, ...]:
    """Returns the job counts of the other queue, and how often each table names that queue. A
    version only describes code, which may name queues that the workers of other keys serve."""
    state = site.node.raft.state
    queues = [
        (queue.scheduled, queue.ready, queue.retrying, queue.running)
        for name, queue in state.tables.queues.items()
        if OTHER in name
    ]
    named = {
        section: count
        for section, rows in site.sections().items()
        if not section.startswith(("audit", "application_versions"))
        if (count := rows.count(OTHER.encode()))
    }
    return queues, named


async def queue_faults(site: Site, limited: Caller, owner: Caller, only: str = "") -> list[str]:
    """Returns the requests by which `limited` changed the other queue. It names that queue wherever
    a body takes one, and sends each request about a resource of `owner` in that queue."""
    faults = []
    for route in tenant_writes():
        if route in EXEMPT or only not in route:
            continue
        tries = [(limited, body) for body in _bodies_naming(route, owner.queue)]
        for maker, body in (*tries, *((owner, body) for body in bodies(route))):
            try:
                request = await prepared(route, maker, body)
            except AssertionError:
                assert maker is limited
                continue  # the limited key may not even create the subject
            before = _work(site)
            await request.send(limited)
            if (after := _work(site)) != before:
                faults.append(f"{route} with {request.body}: {before} became {after}")
    return faults


@pytest.mark.parametrize(
    ("tenant", "role"), [("", "worker"), ("", "operator"), ("red", "worker"), ("red", "operator")]
)
async def test_a_limited_key_causes_no_work_in_other_queues(
    site: Site, tenant: str, role: str
) -> None:
    owner = await site.tenant(tenant) if tenant else site.admin
    limited = await site.caller(role, tenant, queues=[OWN], payloads=True)
    owner = Caller(site, owner.key, tenant, OTHER)
    require_none(await queue_faults(site, limited, owner))


async def test_a_limited_key_runs_nothing_again_that_has_follow_ups_in_other_queues(
    site: Site,
) -> None:
    limited = await site.caller("operator", queues=[OWN], payloads=True)
    then = {"on_success": {"name": "t", "on_failure": {"name": "t", "queue": OTHER}}}
    then["on_success"]["queue"] = OWN
    job = {"name": "t", "queue": OWN, **then}
    await site.admin.must(
        "PUT", "/v1/schedules/s", {**job, "schedule": "0 0 1 1 *", "paused": True}
    )
    dead = await running_job(site.admin, **then)
    failure = {"attempt": dead["attempt"], "error": "e", "retryable": False}
    await site.admin.must("PUT", f"/v1/jobs/{dead['job_id']}/fail", failure)
    flow = {"name": "w", "steps": [{"id": "a", **job}]}
    flow_id = (await site.admin.must("POST", "/v1/workflows", flow))["id"]
    await site.admin.must("POST", f"/v1/workflows/{flow_id}/cancel", {})
    for path, body in (
        ("/v1/schedules/s/trigger", {}),
        ("/v1/schedules/s/resume", {}),
        (
            "/v1/schedules/s/backfill",
            {"from": "2020-01-01T00:00:00Z", "to": "2022-01-01T00:00:00Z"},
        ),
        (f"/v1/jobs/{dead['job_id']}/retry", {}),
        ("/v1/jobs/retry", {"ids": [dead["job_id"]]}),
        ("/v1/dlq/replay", {"all": True}),
        (f"/v1/workflows/{flow_id}/retry", {}),
        (f"/v1/workflows/{flow_id}/rerun", {}),
    ):
        assert (await limited.request("POST", path, body)).status == 403, path


@pytest.mark.parametrize("tenant", ["", "red"])
@pytest.mark.parametrize("kind", ["tasks", "schedules", "rules"])
async def test_a_version_from_a_limited_key_removes_nothing_from_other_queues(
    site: Site, tenant: str, kind: str
) -> None:
    key = (await site.tenant(tenant)).key if tenant else site.admin.key
    owner, limited = (
        Caller(site, key, tenant, OTHER),
        await site.caller("worker", tenant, queues=[OWN]),
    )
    manifest = {"queues": ["{queue}"], kind: MANIFEST[kind]}
    first = await prepared(ANNOUNCE, owner, {"manifest": manifest})
    assert (await first.send(owner)).json["is_current"]
    tables = ("declarations", "schedules", "rules")
    before = [site.sections().get(each) for each in tables]
    assert any(before)
    second = {"manifest": {"queues": [OWN]}, "starts_worker": True}
    await limited.must("POST", first.path, second)
    assert [site.sections().get(each) for each in tables] == before
    await owner.must("POST", first.path, second | {"queues": [OTHER]})
    assert [site.sections().get(each) for each in tables] != before


async def test_a_worker_of_no_tenant_calls_no_other_queue_of_a_tenant(site: Site) -> None:
    """The worker's functions act as the tenant, and name queues without the tenant's prefix."""
    await site.tenant("red")
    limited = await site.caller("worker", queues=[f"red.{OWN}"])
    limited.queue = f"red.{OWN}"
    assert (
        await queue_faults(site, limited, Caller(site, site.admin.key, "", OTHER), "/steps") == []
    )


async def test_a_planted_route_that_does_not_ask_for_the_queue_is_found(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(principals.Principal, "sees", lambda self, queue: True)
    limited, owner = (
        await site.caller("submitter", queues=[OWN]),
        Caller(site, site.admin.key, "", OTHER),
    )
    assert await queue_faults(site, limited, owner, "POST /v1/workflows")
