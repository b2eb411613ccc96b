"""A tenant that fills a table takes nothing from another, and a deleted tenant leaves nothing."""

import re
from typing import Any, NamedTuple

import pytest
from conformance_examples import (
    ANNOUNCE,
    MANIFEST,
    NOT_SENT,
    dead_job,
    document,
    prepared,
    routes,
    succeeded,
    use_everything,
    writes,
)
from conformance_site import ENCRYPTED, Caller, Site, require_none, until

from cluster.machine import invariants
from cluster.machine.base.named_resources import NamedTable
from cluster.machine.base.tenant_row_quotas import TenantUsage
from cluster.machine.reducers import tenant_deletion
from cluster.machine.reducers.tenants import records
from cluster.machine.resource_types import RESOURCE_TYPES
from cluster.machine.stored.tenants import tables as tenants_tables

TABLES = {
    table.section: table for resource_type in RESOURCE_TYPES for table in resource_type.tables
}
MACHINE = "cluster.machine"
LIMIT, SHARE = 8, 2


class Filling(NamedTuple):
    """A request that adds to a table, and the limits that make the table small."""

    route: str
    limits: dict[str, int]


def _small(module: str, limit: str, share: str) -> dict[str, int]:
    return {f"{MACHINE}.{module}.{limit}": LIMIT, f"{MACHINE}.{module}.{share}": SHARE}


# A table of `NamedTable` needs no entry: it is filled by `PUT /v1/SECTION/{name}`.
FILLED_BY: dict[str, list[Filling]] = {
    "keys": [
        Filling(
            "POST /v1/keys",
            _small("reducers.access.api_keys", "KEYS_MAX", "KEYS_SHARE")
            | {f"{MACHINE}.reducers.access.api_keys.KEYS_SHARE": SHARE + 2},
        )
    ],  # each tenant has one or two admin keys
    "controls": [
        Filling(route, _small("reducers.queues.controls", "CONTROLS_MAX", "CONTROLS_SHARE"))
        for route in ("POST /v1/queues/{name}/pause", "POST /v1/tasks/{name}/pause")
    ],
    "limits": [
        Filling(
            "PATCH /v1/queues/{name}",
            _small("reducers.limits.changes", "LIMITS_MAX", "LIMITS_SHARE"),
        )
    ],
    "breakers": [
        Filling(
            "POST /v1/tasks/{name}/breaker",
            _small("stored.limits.tables.circuit_breakers", "BREAKERS_MAX", "BREAKERS_SHARE"),
        )
    ],
    "declarations": [
        Filling(
            "POST /v1/tasks", _small("stored.tasks.tables.Declarations", "rows_max", "rows_share")
        )
    ],
    "locks": [
        Filling(
            "POST /v1/locks/{name}", _small("stored.locks.tables.locks", "LOCKS_MAX", "LOCKS_SHARE")
        )
    ],
    "checkpoints": [
        Filling(
            "PUT /v1/jobs/{job_id}/checkpoint",
            {
                f"{MACHINE}.stored.jobs.tables.checkpoints.TOTAL_BYTES_MAX": 3 * LIMIT,
                f"{MACHINE}.stored.jobs.tables.checkpoints.BYTES_SHARE": 3 * SHARE,
                f"{MACHINE}.stored.jobs.tables.checkpoints.EXEMPT_BYTES": 0,
            },
        )
    ],
    "workflows": [
        Filling(
            "POST /v1/workflows",
            _small("stored.workflows.tables.workflows", "WORKFLOWS_MAX", "WORKFLOWS_SHARE"),
        ),
        Filling(
            "POST /v1/workflows/{workflow_id}/cancel",
            {f"{MACHINE}.stored.workflows.tables.workflows.KEPT_MAX": LIMIT},
        ),
    ],
    "functions": [
        Filling("POST /v1/steps", {f"{MACHINE}.stored.durable.tables.functions.BYTES_MAX": 5_000})
    ],
    "mailboxes": [
        Filling(
            route,
            {
                f"{MACHINE}.stored.mailboxes.tables.BYTES_MAX": size * LIMIT,
                f"{MACHINE}.stored.mailboxes.tables.BYTES_SHARE": size * SHARE,
            },
        )
        for route, size in (
            ("POST /v1/jobs/{job_id}/messages", 650),
            ("POST /v1/messages", 1_700),  # The message also stores its sender's job.
        )
    ],
    "events": [
        Filling(
            "POST /v1/events/{name}", _small("stored.hooks.tables", "EVENTS_MAX", "EVENTS_SHARE")
        )
    ],
    "backlogs": [
        Filling(
            "POST /v1/events/{name}",
            {
                f"{MACHINE}.reducers.durable.event_retention.BYTES_MAX": 300 * LIMIT,
                f"{MACHINE}.reducers.durable.event_retention.BYTES_SHARE": 300 * SHARE,
            },
        )
    ],
    "broker_records": [
        Filling(
            "POST /v1/broker/records",
            {"cluster.services.broker.records.MEMORY_BYTES_MAX": 520 * LIMIT},
        )
    ],
    "applications": [
        Filling(
            ANNOUNCE, _small("stored.applications.tables.Applications", "rows_max", "rows_share")
        )
    ],
    "application_versions": [
        Filling(ANNOUNCE, _small("stored.applications.tables.Versions", "rows_max", "rows_share")),
        Filling(
            ANNOUNCE,
            {
                f"{MACHINE}.reducers.deploys.versions.BYTES_MAX": 2_000 * LIMIT,
                f"{MACHINE}.reducers.deploys.versions.BYTES_SHARE": 2_000 * SHARE,
            },
        ),
    ],
    "undo_log": [
        Filling("POST /v1/jobs/cancel", {f"{MACHINE}.stored.undo.tables.ENTRIES_MAX": LIMIT})
    ],
    "past_pools": [
        Filling(
            "DELETE /v1/workers/{worker_id}",
            _small("stored.workers.tables.remembered_pools", "PAST_MAX", "PAST_SHARE"),
        )
    ],
}
OF_JOBS = "It has no limit of its own: a row belongs to a live job, and those have a quota."
OF_ADMINS = "Only keys of no tenant can write to it."
NOT_FILLED: dict[str, str] = {
    "function_declarations": OF_JOBS,
    "failed_steps": OF_JOBS,
    "lock_holders": OF_JOBS,
    "loose_ends": OF_JOBS,
    "shared_locks": OF_JOBS,
    **dict.fromkeys(
        ("dependents", "callbacks", "job_keys", "turns", "stopping", "job_notes", "spending"),
        OF_JOBS,
    ),
    "callers": OF_JOBS,
    "erasures": "Only admins add rows, and the oldest rows are evicted.",
    "scrub_requests": "It has one row.",
    "cleaned_stores": "It refuses nothing, and the oldest rows are evicted.",
    "streamed_calls": "It refuses nothing, and evicts only the rows of finished jobs.",
    "streamed_jobs": "It refuses nothing, and evicts only the rows of finished jobs.",
    **dict.fromkeys(("access", "calendars", "payload_keys", "sign_ons", "tenants"), OF_ADMINS),
    **dict.fromkeys(("cell_identity", "cells", "cell_clusters", "placements", "splits"), OF_ADMINS),
    "shard_map": OF_ADMINS,
    "shard_change": OF_ADMINS,
    "tenant_records": OF_ADMINS,
    "schedule_links": "It has no limit of its own: a row belongs to a schedule.",
    "schedule_workflows": "It has no limit of its own: a row belongs to a schedule.",
    "schedule_runs": "A full index refuses nothing; see test_api_pipeline_isolation for shares.",
    "schedule_ledgers": "A full ledger refuses nothing; see test_api_pipeline_isolation.",
    "schedule_omissions": "It has no limit of its own: a row belongs to a schedule.",
    "outdated_runs": "It has no limit of its own: a row belongs to an active run of a schedule.",
    "chosen_graphs": "It has no limit of its own: a row belongs to a workflow.",
    "worker_versions": "It refuses nothing, and its limit counts for each application by itself.",
    "own_calls": "It has no limit of its own: a row belongs to a task or workflow of a version.",
    "starts": "It has no limit of its own: a row belongs to a limit or to a breaker.",
    "budget_periods": "It has at most three rows for each time zone, which tenants share.",
    "budget_spending": "It refuses no request, and has shares; see test_budget_tables.",
    "lowered_limits": "It refuses nothing, and evicts by tenant; see test_adaptive_concurrency.",
    "key_uses": "It has no limit of its own: a row belongs to an API key.",
    "revoked_keys": "It refuses nothing, and evicts by tenant; see test_key_uses.",
    "workers": "It has no limit, and a row goes when its worker's lease ends.",
    "questions": "Open ones count with `functions`. An ended one is only a note for late answers.",
    "secret_bindings": "It has no limit of its own: a row belongs to a secret.",
    "past_events": "From feature level 12 on it is empty, and `backlogs` has its rows.",
    "workflow_topics": "Its limit counts for each tenant by itself.",
    "dropped_topics": "Its limit counts for each tenant by itself.",
    "handled_events": "It has at most one row for each kept event.",
    "asked_topics": "Its limit counts for each tenant by itself.",
    "relays": "Its limit counts for each tenant by itself.",
    "dead": "The leader prunes it, tenant by tenant; see test_dead_letter_pruner.",
    "item_results": "It refuses nothing. The leader evicts by tenant; see test_item_results.",
    "incidents": "Only the leader opens incidents; see test_many_alerts.",
    "incident_responses": "It has no limit of its own: a row belongs to an incident.",
    "alert_escalations": "It has no limit of its own: a row belongs to an alert.",
    "audit": "Entries that leave it move to `audit_shares`; see test_audit.",
    "audit_shares": "It is the share of each tenant in the audit trail; see test_audit.",
    "audit_definitions": "It annotates the newest entries of the audit trail, and is no record.",
}


def fillings() -> list[tuple[str, Filling]]:
    found = [(section, each) for section, some in FILLED_BY.items() for each in some]
    for section, table in TABLES.items():
        route = f"PUT /v1/{section}/{{name}}"
        if issubclass(table, NamedTable) and route in writes() and section not in NOT_FILLED:
            name = f"{table.__module__}.{table.__name__}"
            limits = {f"{name}.rows_max": LIMIT, f"{name}.rows_share": SHARE}
            found.append((section, Filling(route, limits)))
    return found


def test_every_table_is_filled_or_exempt() -> None:
    filled = {section for section, _ in fillings()}
    assert sorted(TABLES.keys() - filled) == sorted(NOT_FILLED)
    assert set(NOT_SENT) <= set(writes())


def rows_of(site: Site, section: str, tenant: str) -> int:
    """Returns how often the table names the tenant."""
    return site.sections().get(section, b"").count(tenant.encode())


async def share_faults(
    site: Site, section: str, filling: Filling, patch: pytest.MonkeyPatch
) -> list[str]:
    greedy, modest = await site.tenant("greedy"), await site.tenant("modest")
    for name, value in filling.limits.items():
        patch.setattr(name, value)

    async def add(caller: Caller) -> Any:
        return await (await prepared(filling.route, caller)).send(caller)

    assert succeeded(await add(modest))
    before, table = (
        rows_of(site, section, "modest"),
        site.node.raft.state.tables.standalone[section],
    )
    faults = []
    for _ in range(5 * LIMIT):
        if not succeeded(answer := await add(greedy)):
            if answer.status >= 500 or not re.search(rb'"detail":"[^"]*(\d|room)', answer.raw):
                faults.append(f"the refusal names no limit: {answer.raw!r}")
            break
    else:
        assert len(table) < 3 * LIMIT, "the table was neither full, nor did it forget anything"
    if rows_of(site, section, "modest") < before:
        faults.append("another tenant's row was pushed out")
    if not succeeded(answer := await add(modest)):
        faults.append(f"another tenant was refused: {answer.raw!r}")
    invariants.check_invariants(site.node.raft.state)
    return faults


@pytest.mark.in_ci
@pytest.mark.parametrize(
    ("section", "filling"), fillings(), ids=[f"{name}: {each.route}" for name, each in fillings()]
)
@pytest.mark.usefixtures("every_way")
async def test_a_tenant_that_fills_a_table_takes_nothing_from_another(
    site: Site, section: str, filling: Filling, monkeypatch: pytest.MonkeyPatch
) -> None:
    of_authors = ("keys", "undo_log", "broker_records", "applications", "application_versions")
    if site.way == "no tenant" and section in of_authors:
        site.way = "one key"  # These rows belong to their author's tenant, so it needs one.
    require_none(await share_faults(site, section, filling, monkeypatch))


async def test_a_planted_table_without_shares_is_found(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TenantUsage, "of_tenant", lambda self, state, owner: self.total)
    (fault,) = await share_faults(site, "rules", dict(fillings())["rules"], monkeypatch)
    assert fault.startswith("another tenant was refused")


@pytest.mark.parametrize(
    ("kind", "section"), [("tasks", "declarations"), ("rules", "rules"), ("templates", "templates")]
)
async def test_a_version_that_a_full_table_cannot_take_is_refused(
    site: Site, kind: str, section: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    caller = await site.tenant("red")
    for limit in ("rows_max", "rows_share"):
        monkeypatch.setattr(TABLES[section], limit, 0)
    manifest = {"queues": ["{queue}"], kind: MANIFEST[kind]}
    request = await prepared(ANNOUNCE, caller, {"manifest": manifest})
    for path in (request.path.replace("/versions", "/plan"), request.path):
        assert (await caller.request("POST", path, request.body)).status == 409, path
    assert not site.node.raft.state.tables.applications


async def test_the_number_of_tenants_has_a_limit_that_the_refusal_names(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tenants_tables, "TENANTS_MAX", 2)
    monkeypatch.setattr(records, "TENANTS_MAX", 2)
    await site.tenant("one")  # the quotas of `default` are the other row
    await site.caller(tenant="two")
    for answer in (
        await site.admin.request("PUT", "/v1/tenants/three", {"jobs": 1}),
        await site.admin.request("POST", "/v1/keys", {"name": "k", "role": "admin", "tenant": "x"}),
    ):
        assert answer.status == 409
        assert "at most 10,000 tenants" in answer.json["detail"]


# -- deletion ------------------------------------------------------------------------------------

# Sections of the state that may still name a deleted tenant, and why.
OUTLIVES_TENANT: dict[str, str] = {
    "erasures": "It has the name, so that a member that was down learns of the deletion.",
    "audit": "The audit trail says who did what, and that the tenant was deleted.",
    "audit_shares": "It is a part of the audit trail.",
    "payload_keys": "An empty row tells readers of old data that the key was destroyed.",
}
# Lists in which a new tenant of the same name may see something, and why.
NOT_EMPTY: dict[str, str] = {
    "GET /v1/keys": "It has its own key.",
    "GET /v1/audit": "It sees that its own key was made.",
    "GET /v1/scaling": "The leader computes it at most once a second, from the state.",
    "GET /v1/tenants": "It sees itself.",
    "GET /v1/jobs": "Finished jobs leave each node's history within minutes; see test_erasing.",
}


async def _end_all_work(site: Site, tenant: str) -> None:
    """Ends a tenant's work as an admin of the cluster, as a refused deletion advises."""
    admin, prefix = site.admin, f"{tenant}."
    for worker in (await admin.must("GET", "/v1/workers?limit=500"))["items"]:
        await admin.must("DELETE", f"/v1/workers/{worker['id']}")
    for app in (await admin.must("GET", "/v1/apps?limit=500"))["items"]:
        if any(each["kind"] == "schedule" for each in app["declarations"]):
            await admin.must("DELETE", f"/v1/apps/{app['name']}")  # It protects its schedules.
    for schedule in (await admin.must("GET", "/v1/schedules?limit=500"))["items"]:
        if schedule["id"].startswith(prefix) or schedule["queue"].startswith(prefix):
            await admin.must("DELETE", f"/v1/schedules/{schedule['id']}")
    for flow in (await admin.must("GET", "/v1/workflows?limit=500"))["items"]:
        await admin.request("POST", f"/v1/workflows/{flow['id']}/cancel", {})
    jobs = site.node.raft.state.tables.jobs
    while ids := [str(i) for i in [*jobs] if jobs[i].spec_row.spec.queue.startswith(prefix)]:
        await admin.must("POST", "/v1/jobs/cancel", {"ids": ids, "clean_up": False})
    await until(lambda: not jobs)  # messages to its channels are delivered


async def deletion_faults(site: Site, tenant: str) -> list[str]:
    caller = await site.tenant(tenant)
    await use_everything(caller)
    await dead_job(caller)
    await _end_all_work(site, tenant)
    undos = (await site.admin.must("GET", "/v1/undo"))["items"]
    await site.admin.must("DELETE", f"/v1/tenants/{tenant}")
    for entry in undos:
        await site.admin.request("POST", f"/v1/undo/{entry['id']}", {})
    invariants.check_invariants(site.node.raft.state)
    left = {name for name, rows in site.sections().items() if tenant.encode() in rows}
    faults = [f"section {name} names the tenant" for name in sorted(left - OUTLIVES_TENANT.keys())]
    heir = await site.caller(tenant=tenant)
    for route in routes("GET"):
        path = route.split()[1]
        if "{" not in path and route not in NOT_EMPTY and _is_list(path):
            answer = await heir.request("GET", path)
            if answer.status == 200 and answer.json["items"]:
                faults.append(f"{route} shows the next tenant of that name {answer.raw[:300]!r}")
    return faults


def _is_list(path: str) -> bool:
    success = document()["paths"][path]["get"]["responses"].get("200", {})
    name = success.get("content", {}).get("application/json", {}).get("schema", {}).get("$ref", "")
    schema = document()["components"]["schemas"].get(name.rpartition("/")[2], {})
    return "items" in schema.get("properties", ())


@pytest.mark.parametrize("tenant", ["plaintenant", ENCRYPTED])
@pytest.mark.usefixtures("every_way")
async def test_a_deleted_tenant_leaves_nothing_that_undo_brings_back(
    site: Site, tenant: str
) -> None:
    require_none(await deletion_faults(site, tenant))


async def test_a_schedule_without_a_tenant_keeps_the_tenant_of_its_queue(site: Site) -> None:
    await site.tenant("red")
    schedule = {"name": "t", "queue": "red.mail", "schedule": "0 0 29 2 *"}
    await site.admin.must("PUT", "/v1/schedules/report", schedule)
    refused = await site.admin.request("DELETE", "/v1/tenants/red")
    assert "1 schedules (report)" in refused.json["detail"]


async def test_a_planted_resource_that_outlives_its_tenant_is_found(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        tenant_deletion,
        "RESOURCE_TYPES",
        [resource_type for resource_type in RESOURCE_TYPES if resource_type.name != "hook"],
    )
    assert "section hooks names the tenant" in await deletion_faults(site, "plaintenant")
