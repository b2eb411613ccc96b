"""A split takes every resource of a tenant along, and leaves nothing of it in the other cell.

`test_conformance_continuity` checks that work in progress finishes after a split.
"""

from typing import Any

import pytest
from conformance_examples import dead_job, routes, use_everything
from conformance_site import ENCRYPTED, Caller, Site, require_none

from cluster.machine import invariants
from cluster.machine.reducers.splits import tenant_removal
from cluster.machine.reducers.splits.tenant_removal import KEPT_SECTIONS, TenantRemoval

pytestmark = pytest.mark.real


STAYING = "stayingtenant"
# Besides KEPT, the sections that may name a tenant of the other cell, and why.
NAMES_OTHERS = {
    **KEPT_SECTIONS,
    "payload_keys": "An empty row says that this cell has no data key for it.",
}


async def lists_of(caller: Caller) -> dict[str, list[Any]]:
    """Return the ids or names in every list that the caller may read."""
    found = {}
    for path in [route.split()[1] for route in routes("GET") if "{" not in route]:
        if path.startswith(("/v1/cluster", "/v1/debug", "/v1/scaling", "/v1/workers/stream")):
            continue  # These describe the cell, or what its leader has measured.
        answer = await caller.request("GET", path)
        is_json = answer.status == 200 and answer.raw.startswith(b'{"items":')
        if is_json:
            names = (
                row.get("job_id") or row.get("id") or row.get("name")
                for row in answer.json["items"]
            )
            found[path] = [*map(str, names)]
    return found


async def split_faults(site: Site) -> list[str]:
    callers = [await site.tenant(ENCRYPTED), await site.tenant(STAYING)]
    for caller in callers:
        await use_everything(caller)
        await dead_job(caller)
    await site.remove_shared_workers()
    if site.way == "no tenant":  # Its lists would show both tenants.
        callers = [await site.caller(tenant=each) for each in (ENCRYPTED, STAYING)]
        tables = site.node.raft.state.tables
        for name in [*tables.schedules]:  # An id or step outside the tenant would block the split.
            flow = tables.schedule_workflows.find(name)
            if "." not in name or (flow and any("." not in s.spec.queue for s in flow.steps)):
                await site.admin.must("DELETE", f"/v1/schedules/{name}")
    before = [await lists_of(caller) for caller in callers]
    assert sum(map(bool, before[0].values())) > 12, "the tenant has used too little"
    old, new = site.node, await site.split(ENCRYPTED)
    await new.ready()
    faults = []
    for node, other in ((old, ENCRYPTED), (new, STAYING)):
        invariants.check_invariants(node.raft.state)
        left = {name for name, rows in site.sections(node).items() if other.encode() in rows}
        faults += [f"section {name} names {other}" for name in sorted(left - NAMES_OTHERS.keys())]
    for caller, lists in zip(callers, before, strict=True):
        after = await lists_of(caller)  # The old cell forwards the requests of the moved tenant.
        for path, names in lists.items():
            if lost := {*names} - {*after.get(path, ())}:
                faults.append(f"{path} of {caller.tenant} has lost {sorted(lost)}")
    return faults


@pytest.mark.counts_work
@pytest.mark.usefixtures("every_way")
async def test_every_resource_is_in_exactly_one_cell_after_a_split(site: Site) -> None:
    require_none(await split_faults(site))


async def test_a_planted_table_that_is_not_divided_is_found(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(tenant_removal.REMOVAL_STEPS, TenantRemoval.named_rows)
    assert f"section hooks names {ENCRYPTED}" in await split_faults(site)
