"""Tests API keys and tenants in the state machine, which always keeps a permanent admin key."""

import msgspec
import pytest
from machine_replicas import dump
from msgspec.structs import replace

from cluster.machine import commands as c
from cluster.machine import snapshot
from cluster.machine.base.command_results import DONE, Rejected
from cluster.machine.base.feature_levels import LEVEL_13, LEVEL_14
from cluster.machine.feature_level_support import HIGHEST_LEVEL, LEVEL_6, LEVEL_11, LEVEL_12
from cluster.machine.reducers.tenants import records as tenants_records
from cluster.machine.reducers.tenants.views import has_tenants, is_tenant
from cluster.machine.state import State
from cluster.machine.stored.access import rows as access_rows
from cluster.machine.stored.access.commands import (
    AddKey,
    EndGrace,
    OpenAccess,
    RevokeKey,
    RotateKey,
    SetSecret,
    SetSignOn,
)
from cluster.machine.stored.access.rows import Grant, Key, SignOn
from cluster.machine.stored.access.tables import EXPIRED_KEY_RETENTION_MS
from cluster.machine.stored.alerts.commands import SetAlert, SetChannel
from cluster.machine.stored.alerts.rows import Alert, Channel
from cluster.machine.stored.cells.commands import PlaceTenant, PutCell
from cluster.machine.stored.durable.tables.streamed_calls import (
    StreamedCall,
    StreamedCalls,
    StreamingCaller,
)
from cluster.machine.stored.hooks.commands import SendEvent
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.limits.commands import SetBreaker, SetLimit
from cluster.machine.stored.limits.rows import Rate
from cluster.machine.stored.locks.commands import AcquireLock, ReleaseLock, SizeLock
from cluster.machine.stored.queues.commands import SetControl
from cluster.machine.stored.tenants import tables as tenants_tables
from cluster.machine.stored.tenants.commands import (
    CopyTenants,
    DropTenant,
    SetPayloadKey,
    SetQuotas,
)
from cluster.machine.stored.tenants.rows import Tenant, TenantRecord
from cluster.machine.stored.workflows.commands import CancelWorkflow, SubmitWorkflow
from cluster.machine.stored.workflows.rows import StepPlan
from quorate.wire.api_keys import Role
from tests.machine_driver import tell


def key(key_id: str, role: Role = "viewer", expires_ms: int = 0) -> Key:
    return Key(key_id, key_id.encode() * 16, role, expires_ms=expires_ms)


def opened(level: int = LEVEL_6) -> State:
    state = State()
    first = OpenAccess(key("k1", "admin"), b"nodes")
    assert tell(state, c.RaiseLevel(level), first) == [DONE, DONE]
    return state


def test_access_control_is_enabled_once_and_with_a_permanent_admin_key() -> None:
    state = State()
    tell(state, c.RaiseLevel(LEVEL_6))
    assert tell(state, AddKey(key("k1"))) == [Rejected.UNKNOWN_KEY]
    passing = OpenAccess(key("k1", "admin", expires_ms=99), b"nodes")
    assert tell(state, passing, EndGrace()) == [Rejected.LAST_ADMIN, Rejected.UNKNOWN_KEY]
    assert not state.tables.access.opening
    state = opened()
    assert tell(state, OpenAccess(key("k2", "admin"), b"other")) == [Rejected.CONFLICT]
    assert len(state.tables.keys) == 1


def test_the_last_permanent_admin_key_cannot_be_revoked() -> None:
    state = opened()
    tell(state, AddKey(key("k2", "admin", expires_ms=1 << 50)), AddKey(key("k3")))
    assert tell(state, RevokeKey("k1"), RevokeKey("k3"), RevokeKey("k3")) == [
        Rejected.LAST_ADMIN,
        DONE,
        Rejected.UNKNOWN_KEY,
    ]
    assert tell(state, AddKey(key("k4", "admin")), RevokeKey("k1")) == [
        DONE,
        DONE,
    ]


def test_a_rotated_key_keeps_its_role_and_briefly_its_old_secret() -> None:
    state = opened()
    before = state.tables.keys.find("k1")
    tell(state, RotateKey("k1", b"n" * 32, 5_000))
    after = snapshot.load([dump(state)]).tables.keys.find("k1")
    assert before is not None and after is not None
    assert (after.digest, after.old_digest, after.old_until_ms) == (b"n" * 32, before.digest, 5_000)
    assert (after.role, after.created_ms) == ("admin", before.created_ms)


def test_the_grace_ends_at_once_and_is_not_begun_again() -> None:
    state = State()
    tell(state, c.RaiseLevel(LEVEL_6), OpenAccess(key("k1", "admin"), b"nodes", 9_000))
    assert tell(state, EndGrace(), after_ms=50) == [DONE]
    opening = state.tables.access.opening
    assert opening is not None and opening.grace_until_ms == state.now_ms
    tell(state, EndGrace(), after_ms=50)
    assert state.tables.access.opening == opening


def test_keys_that_expired_long_ago_make_room() -> None:
    state = opened()
    tell(state, AddKey(key("k2", expires_ms=10)), after_ms=20)
    tell(state, AddKey(key("k3")))
    assert len(state.tables.keys) == 3
    tell(state, AddKey(key("k4")), after_ms=EXPIRED_KEY_RETENTION_MS)
    assert state.tables.keys.find("k2") is None


@pytest.mark.parametrize(("level", "kept"), [(LEVEL_11, 10), (LEVEL_12, access_rows.SESSIONS_MAX)])
def test_a_further_session_ends_the_oldest_only_at_the_limit(level: int, kept: int) -> None:
    """Earlier levels keep only ten sessions, and their logs must replay with the same result."""
    state, ids = opened(level), [f"k{number}" for number in range(10, 40)]
    for key_id in ids:
        session = Key(key_id, key("k1").digest, "viewer", "ada", is_session=True)
        assert tell(state, AddKey(session)) == [DONE]
    assert [each for each in ids if state.tables.keys.find(each)] == ids[-kept:]


def test_setting_time_back_keeps_the_length_of_the_grace_period() -> None:
    state = State()
    tell(state, c.RaiseLevel(LEVEL_6))
    right_ms = state.now_ms
    first = OpenAccess(key("k1", "admin"), b"nodes", right_ms + 3_600_000 + 500)
    tell(state, first, after_ms=3_600_000)
    tell(state, c.SetTimeBack(right_ms, 0))
    opening = state.tables.access.opening
    assert opening is not None and 0 < opening.grace_until_ms - state.now_ms < 1_000


def test_a_tenant_that_is_deleted_leaves_nothing_of_its_name() -> None:
    state = opened()
    rate, by_red = Rate(5, 1_000, 0, 1, 1), Grant("group", "r", "viewer", "red")
    for name in ("red.x", "redder.x"):
        outcomes = tell(
            state,
            SetChannel(name, Channel(name, "pagerduty")),
            SetAlert(name, Alert(name, "waiting", 1, notify=(name,))),
            SetAlert("all", Alert("all", "waiting", 1, notify=("redder.x", "red.x"))),
            SetControl("queue", name, paused=True, note="full"),
            SetLimit("queue", name, weight=3),
            SetLimit("key", name, "c42", concurrency=2, rate=rate, paused=True),
            SetLimit("tenant", name.removesuffix(".x"), concurrency=2),
            SetBreaker("key", name, "c42", is_open=True),
            SizeLock(name, 3),
            AcquireLock(name, "ann", 60_000),
            SendEvent(name, b"1", 60_000),
            SetSecret(name, b"boxed"),
            SetQuotas(Tenant(name.removesuffix(".x"), 5)),
            AddKey(Key(name, b"d" * 32, "viewer", tenant=name.removesuffix(".x"))),
            SetSignOn(SignOn("people", "https://id", grants=(by_red, replace(by_red, tenant="")))),
        )
        assert not [each for each in outcomes if isinstance(each, Rejected)]
    before = everything(state)
    assert before.count(b"red.x") > 10
    assert tell(state, ReleaseLock("red.x", "ann"), DropTenant("red")) == [DONE, DONE]
    after = everything(state)
    assert b"red.x" not in after
    assert b'"red"' not in after
    assert after.count(b"redder") == before.count(b"redder")


def everything(state: State) -> bytes:
    """Encodes the rows of all tables except the audit trail."""
    tables = state.tables
    return msgspec.json.encode(
        [
            list(table.rows())
            for _, table in tables.by_level
            if hasattr(table, "rows") and table.section not in ("audit", "audit_shares")
        ]
    )


def test_the_streamed_calls_of_ended_functions_are_deleted_with_their_tenant() -> None:
    state = opened(HIGHEST_LEVEL)
    (moved,) = tell(state, c.SubmitJobs([c.JobGroup(JobSpec("moved"), [b"1"])]))
    table = state.tables[StreamedCalls]
    calls = (StreamedCall(9, b'"answer ann"', "", (1, 0), 0),)
    for job_id, queue in ((moved.first, "red.x"), (7, "red.x"), (8, "redder.x")):
        table.put(StreamingCaller(job_id, queue, calls))
    tell(state, DropTenant("red"))
    assert [row.job_id for row in table.rows()] == [moved.first, 8]


def test_ended_workflows_are_deleted_with_their_tenant() -> None:
    state = opened(HIGHEST_LEVEL)
    for queue in ("red.x", "redder.x", "red.x"):
        tell(state, SubmitWorkflow("flow", (StepPlan("a", JobSpec("t", queue), (b"1",)),)))
    flows = state.tables.workflows.by_id
    first, second, third = flows
    tell(state, CancelWorkflow(first, "enough"), CancelWorkflow(second, "enough"))
    tell(state, DropTenant("red"))
    assert list(flows) == [second, third], "the third is not over"


@pytest.mark.parametrize(("level", "cleared"), [(LEVEL_12 - 1, Rejected.FULL), (LEVEL_12, DONE)])
def test_clearing_quotas_needs_no_room(
    monkeypatch: pytest.MonkeyPatch, level: int, cleared: object
) -> None:
    monkeypatch.setattr("cluster.machine.reducers.tenants.quotas.tenants_max", lambda state: 1)
    state = opened(level)
    rows = Tenant("red", 5), Tenant("blue"), Tenant("blue", 5), Tenant("red"), Tenant("blue", 5)
    assert tell(state, *map(SetQuotas, rows)) == [DONE, cleared, Rejected.FULL, DONE, DONE]


def key_of(tenant: str) -> AddKey:
    return AddKey(Key(tenant, b"d" * 32, "viewer", tenant=tenant))


def test_a_tenant_exists_until_it_is_deleted() -> None:
    state = opened(LEVEL_14)
    tell(state, key_of("red"), RevokeKey("red"), SetPayloadKey("blue", b"box"))
    tell(state, SetQuotas(Tenant("acme", 5)), SetQuotas(Tenant("acme")))
    tell(state, SetQuotas(Tenant("default", submissions_max=5)), SetPayloadKey("default", b"box"))
    assert state.tenant_names() == {"red", "blue", "acme"}
    assert snapshot.load([dump(state)]).tenant_names() == {"red", "blue", "acme"}
    tell(state, *map(DropTenant, ("red", "blue", "acme")))
    assert not state.tenant_names()
    assert not state.tables.tenant_records


@pytest.mark.parametrize("level", [LEVEL_13, LEVEL_14])
def test_a_deleted_tenant_that_was_encrypted_is_no_tenant(level: int) -> None:
    state = opened(level)
    tell(state, SetPayloadKey("red", b"box", is_used=False))
    assert (is_tenant(state, "red"), has_tenants(state)) == (True, True)
    tell(state, DropTenant("red"))
    assert (is_tenant(state, "red"), has_tenants(state)) == (False, False)


def test_the_upgrade_creates_the_records_of_existing_tenants() -> None:
    state = opened(LEVEL_13)
    tell(state, key_of("red"), SetQuotas(Tenant("acme", 5)), SetLimit("tenant", "zeta", weight=2))
    tell(state, SetPayloadKey("blue", b"box"), SetPayloadKey("gone", b"box"), DropTenant("gone"))
    tell(state, PutCell("c2", ("http://c2",)), PlaceTenant("green", "c2"))
    assert not state.tables.tenant_records
    tell(state, c.RaiseLevel(LEVEL_14), RevokeKey("red"))
    records = {row.name: row for row in state.tables.tenant_records.rows()}
    assert state.tenant_names() == records.keys() == {"red", "acme", "zeta", "blue", "green"}
    assert (records["acme"].jobs_max, records["zeta"].weight) == (5, 2)
    assert (records["blue"].is_encrypted, records["blue"].box) == (True, b"box")


def test_every_way_to_create_a_tenant_has_the_same_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tenants_tables, "TENANTS_MAX", 2)
    monkeypatch.setattr(tenants_records, "TENANTS_MAX", 2)
    state = opened(LEVEL_14)
    tell(state, PutCell("c2", ("http://c2",)), key_of("red"), SetQuotas(Tenant("blue")))
    creations = (
        key_of("x"),
        SetQuotas(Tenant("x")),
        SetPayloadKey("x", b"b"),
        PlaceTenant("x", "c2"),
    )
    assert all(isinstance(each, Rejected) for each in tell(state, *creations))
    assert tell(state, key_of("blue"), DropTenant("red"), key_of("x")) == [DONE] * 3


@pytest.mark.parametrize("is_same_key", [True, False])
def test_a_copied_record_never_replaces_another_data_key(is_same_key: bool) -> None:
    state = opened(LEVEL_14)
    tell(state, PutCell("c2", ("http://c2",)), SetPayloadKey("red", b"own", False), after_ms=5)
    made_ms = state.now_ms if is_same_key else 1
    newer = TenantRecord(
        "red", state.now_ms + 9, is_encrypted=True, box=b"new", box_made_ms=made_ms
    )
    tell(state, CopyTenants((newer, TenantRecord("red", 1))))
    row = state.tables.payload_keys.find("red")
    assert row is not None
    assert (row.is_used, row.box) == (True, b"new" if is_same_key else b"own")
