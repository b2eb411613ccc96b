"""Every resource type declares a kind for its bytes, and the node's account finds those bytes."""

from typing import cast

import pytest
from conformance_examples import dead_job, use_everything
from conformance_site import ENCRYPTED, Site
from msgspec.structs import replace

from cluster.actors.storage import state_sizes
from cluster.actors.storage.object_sizes import SizeEstimator
from cluster.actors.storage.state_sizes import parts_of
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.resource_types import RESOURCE_TYPES
from cluster.machine.state import State

# The attributes of `Tables` that hold no rows of their own.
WITHOUT_ROWS = {
    "standalone", "by_level", "key_tables", "warm", "_by_class", "_digest_tables",
    "_digest_tables_level", "counts_lanes", "declared_limits",
}  # fmt: skip


def test_every_table_has_a_kind() -> None:
    state = State()
    counted = {id(part) for _, part in parts_of(state)}
    _, attributes = cast("tuple[None, dict[str, object]]", state.tables.__getstate__())
    assert {name for name, part in attributes.items() if id(part) not in counted} == WITHOUT_ROWS


def test_a_resource_type_without_a_kind_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_sizes, "RESOURCE_TYPES", [replace(RESOURCE_TYPES[0], counts_as=None)])
    with pytest.raises(KeyError, match="needs `counts_as`"):
        parts_of(State())


@pytest.mark.usefixtures("every_way")
async def test_the_rows_of_every_table_are_counted(site: Site) -> None:
    caller = await site.tenant(ENCRYPTED)
    await use_everything(caller)
    await dead_job(caller)
    tables, empty = site.node.raft.state.tables.standalone, State().tables.standalone
    used = [section for section, table in tables.items() if len(table)]
    assert len(used) > 20, "the tenant has used too little"
    for section in used:
        before, after = (
            run_to_end(SizeEstimator(each.values()).size_of(each[section]))
            for each in (empty, tables)
        )
        assert after.memory >= before.memory + 32 * len(tables[section]), section
    await site.node.account.measure()
    caller = await site.caller(tenant=ENCRYPTED)
    assert (await caller.request("GET", "/v1/cluster")).json.get("storage") is None
