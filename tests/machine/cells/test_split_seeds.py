"""Seeded splits of the state machine, under faults.

Two tenants and the operator run random commands of every kind. The tenant `red` is then split off.
Between the entries, replicas crash and restart from snapshots, deposed leaders propose, and the
operator cancels. The reference is a twin of the state that is never split: together, the two cells
must hold exactly its work, and must end the same jobs in the same way as time passes.
"""

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any

import machine_moves
import msgspec
import pytest
from machine_replicas import dump
from machine_values import NUMBER_MAX, Move

from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.apply import apply
from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.effects import EFFECT_KINDS, Effects
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.splits.cross_tenant_references import find_split_blockers
from cluster.machine.reducers.splits.splitting import initialize_new_cell
from cluster.machine.reducers.splits.tenant_removal import (
    KEPT_SECTIONS,
    REMOVAL_STEPS,
    keep_only_tenants,
    remove_tenants,
)
from cluster.machine.reducers.splits.views import splits
from cluster.machine.state import State
from cluster.machine.stored.access.commands import AddKey, OpenAccess
from cluster.machine.stored.access.rows import Key
from cluster.machine.stored.cells import tables as cells_tables
from cluster.machine.stored.cells.commands import CopyDirectory, PutCell
from cluster.machine.stored.cells.rows import Placement
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.splits.commands import (
    BeginSplit,
    CancelSplit,
    DropMoved,
    EndSplit,
    SplitOff,
)

MOVED, STAYING = "red", "blue"
BEGIN = BeginSplit("c2", (MOVED,), ("new:1",))
NOT_OF_TENANTS = ("_cells", "_access", "_signed", "_set_time_back")
MAKERS = [
    number for number, each in enumerate(machine_moves.KINDS) if each.__name__ not in NOT_OF_TENANTS
]
PREFIXED = ("queue", "queues", "locks", "schedule_id", "event", "events", "unique_keys")
NAMED = ("Lock", "Event", "Checkin", "Template", "Rule", "Hook", "Alert", "Channel")


def prefixed(value: Any, prefix: str, *, is_name: bool = False) -> Any:
    """Add a tenant's prefix to the names in a command, as the API does."""
    if isinstance(value, str):
        is_plain = is_name and value >= " " and not value.startswith(prefix)
        return prefix + value if is_plain else value
    if type(value) in (list, tuple):
        return type(value)(prefixed(each, prefix, is_name=is_name) for each in value)
    if not isinstance(value, msgspec.Struct):
        return value
    kind, names = type(value).__name__, {*PREFIXED}
    if any(word in kind for word in NAMED) or getattr(value, "kind", "") in ("queue", "key"):
        names |= {"name", "subject"}
    if "Workflow" in kind:
        names.add("key")
    fields = {
        field: prefixed(getattr(value, field), prefix, is_name=field in names)
        for field in value.__struct_fields__
    }
    if kind.startswith("Put") and fields.get("schedule_id") == "":
        fields["schedule_id"] = f"{prefix}unnamed"
    if "tenant" in fields and isinstance(fields["tenant"], str):
        fields["tenant"] = prefix.removesuffix(".")
    return msgspec.structs.replace(value, **fields)


def clone(state: State) -> State:
    return snapshot.load([dump(state)])


class Replica:
    """A replica that may crash. It then loads its last snapshot and replays the log."""

    def __init__(self, folder: str, *, fast_paths: bool = True) -> None:
        self._folder, self._fast_paths = folder, fast_paths
        self._snapshot, self._log = dump(State()), list[bytes]()
        self.restart()

    def restart(self) -> None:
        self.state = snapshot.load([self._snapshot])
        self.state.data_folder = lambda: self._folder
        if not self._fast_paths:
            self.state.switch_off_fast_paths()
        for entry in self._log:
            apply(self.state, c.decode_batch(entry))

    def take_snapshot(self) -> None:
        if not self.state.is_split_off:
            self._snapshot, self._log = dump(self.state), []

    def apply(self, entry: bytes) -> tuple[list[Result], Effects] | None:
        if self.state.is_split_off:
            return None
        self._log.append(entry)
        return apply(self.state, c.decode_batch(entry))


class Run:
    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.old = [Replica("old1"), Replica("old2", fast_paths=False)]
        self.new = [Replica("new1"), Replica("new2", fast_paths=seed % 2 == 0)]
        admin = Key("admin", bytes(32), "admin")
        keys = [AddKey(Key(each, bytes(32), "admin", tenant=each)) for each in (MOVED, STAYING)]
        self.commit(c.RaiseLevel(HIGHEST_LEVEL))
        self.commit(OpenAccess(admin, b"nodes"), *keys)
        self.commit(PutCell("home", ("http://home",)))

    @property
    def state(self) -> State:
        return self.old[0].state

    def batch(self, *commands: c.Command) -> c.Batch:
        state = self.state
        return c.Batch(max(state.epoch, 1), max(state.now_ms, 1_000), [*commands], state.setbacks)

    def commit(self, *commands: c.Command) -> tuple[list[Result], Effects]:
        return self.append(self.batch(*commands))

    def append(self, batch: c.Batch) -> tuple[list[Result], Effects]:
        entry = c.encode_batch(batch)
        outcomes = [replica.apply(entry) for replica in (*self.old, *self.new)]
        assert self.old[0].state.digest == self.old[1].state.digest
        assert outcomes[0] is not None
        return outcomes[0]

    def fault(self, *, may_elect: bool = True) -> None:
        replica = self.rng.choice([*self.old, *self.new])
        if self.rng.random() < 0.5:
            replica.take_snapshot()
        replica.restart()
        if may_elect and self.rng.random() < 0.3:
            self.append(msgspec.structs.replace(self.batch(), epoch=self.state.epoch + 1))

    def work(self, tenant: str, batches: int) -> None:
        """Run random commands that see only this tenant's part of the state."""
        own = clone(self.state)
        if any(run_to_end(find_split_blockers(own, [each])) for each in (MOVED, STAYING)):
            return  # A random command has connected two parts, so there is no such view.
        run_to_end(
            keep_only_tenants(own, [tenant]) if tenant else remove_tenants(own, [MOVED, STAYING])
        )
        invariants.check_invariants(own)
        for _ in range(batches):
            numbers = (self.rng.randint(0, NUMBER_MAX) for _ in range(4))
            move = Move(self.rng.choice(MAKERS), *numbers)
            drawn = machine_moves.batch_of(own, self.rng.choice((0, 0, 0, 3, 4, 5)), [move])
            commands = prefixed(drawn.commands, f"{tenant}.") if tenant else drawn.commands
            batch = msgspec.structs.replace(self.batch(*commands), now_ms=drawn.now_ms)
            self.append(batch)
            apply(own, c.decode_batch(c.encode_batch(batch)))


def work_in(state: State) -> Counter[Any]:
    """Describe the jobs, and all rows of the tables that are divided."""
    tables = state.tables
    found = Counter[Any](
        ("job", job.id, job.spec_row.spec, job.state, job.attempt, job.run_at_ms, job.payload)
        for job in tables.jobs.values()
    )
    found.update(("dead", job_id) for job_id in tables.dead)
    found.update(("stopping", job_id) for job_id in tables.stopping.by_job)
    found.update(("schedule", row.id, row.next_fire_ms) for row in tables.schedules.values())
    found.update(("function", job_id) for job_id in tables.functions.by_job)
    found.update(("mailbox", job_id) for job_id in tables.mailboxes.by_job)
    found.update(("worker", row.id, *sorted(row.running)) for row in tables.workers.values())
    for section in (
        *("workflows", "dependents", "callbacks", "callers", "locks", "turns", "events", "rules"),
        *("hooks", "checkins", "alerts", "incidents", "questions", "job_keys", "schedule_links"),
    ):
        table: Any = tables.standalone[section]
        found.update((section, msgspec.msgpack.encode(row)) for row in table.rows())
    return found


def ends_after(state: State, now_ms: int, below_id: int) -> Counter[Any]:
    _, effects = apply(state, c.Batch(state.epoch, now_ms, [], state.setbacks))
    invariants.check_invariants(state)
    ended = [each for each in effects.jobs_finished if each.job.id < below_id]
    found = Counter[Any]((each.job.id, each.job.state, each.error_type) for each in ended)
    return found + Counter(effects.schedules_due)


def check_division(twin: State, old: State, new: State) -> None:
    for state in (old, new):
        invariants.check_invariants(state)
        assert (
            directory.cell_of(state, MOVED) == "c2" and directory.cell_of(state, STAYING) == "home"
        )
    assert (directory.own_cell(old), directory.own_cell(new)) == ("home", "c2")
    assert work_in(old) + work_in(new) == work_in(twin), "work was lost or doubled"
    assert not any(name.startswith(f"{MOVED}.") for name in old.tables.queues)
    assert all(name.startswith(f"{MOVED}.") for name in new.tables.queues)
    assert new.next_job_id >= cells_tables.first_id(1) > old.next_job_id
    below_id = twin.next_job_id
    for step_ms in (1_000, 100_000, 100_000_000):
        now_ms = twin.now_ms + step_ms
        ends = [ends_after(state, now_ms, below_id) for state in (old, new, twin)]
        assert ends[0] + ends[1] == ends[2], "the cells went on differently from the twin"


def run_seed(seed: int) -> str:
    """Run one history, and return how its split ended."""
    run = Run(seed)
    for tenant in ("", MOVED, STAYING, MOVED):
        run.work(tenant, run.rng.randint(10, 40))
        run.fault()
    if run.rng.random() < 0.2:
        late = SplitOff(1, ("new1", "new2"))
        assert run.commit(BEGIN, CancelSplit("c2"), late, EndSplit(1))[0][2] is Rejected.UNKNOWN
    assert run.commit(BEGIN, PutCell("c2", ("http://c2",), True, "home"))[0] == [DONE, DONE]
    life = run.state.first_id_after_restore
    run.work(run.rng.choice(("", MOVED)), 5)
    run.fault()
    run.commit()
    twin, cut = clone(run.state), SplitOff(1, ("new1", "new2"))
    backup = clone(twin)
    job = c.JobGroup(JobSpec("late", f"{MOVED}.default"), [b""])
    in_flight, repeat = run.batch(c.SubmitJobs([job])), run.batch(cut)
    results, effects = run.commit(cut)
    if results != [DONE]:
        is_restored = run.state.first_id_after_restore != life
        assert results == [Rejected.NOT_READY if is_restored else Rejected.IN_USE]
        assert is_restored or run_to_end(find_split_blockers(twin, [MOVED]))
        assert work_in(run.state) == work_in(twin) and directory.cell_of(run.state, MOVED) == "home"
        assert not any(replica.state.is_split_off for replica in run.new)
        return "refused"
    kinds = {kind for kind in EFFECT_KINDS if getattr(effects, kind)}
    assert kinds - {"limits_changed"} == {"cells_changed"}
    # The declared limits are indexed again if the tenant has taken declarations with it.
    assert all(each in twin.tables.limits.in_code.values() for each in effects.limits_changed)
    for stale in (in_flight, repeat):
        assert run.append(stale)[0] == [Rejected.STALE_EPOCH]
        run.fault(may_elect=False)  # A new leader extends locks, so the twin would differ.
    assert run.commit(cut, CancelSplit("c2"))[0] == [Rejected.UNKNOWN, Rejected.FINISHED]
    assert run.commit(EndSplit(1))[0] == [DONE] and splits(run.state).current is None
    for replica in run.new:
        initialize_new_cell(replica.state)
    assert work_in(run.new[0].state) == work_in(run.new[1].state)
    assert work_in(run.old[0].state) == work_in(run.old[1].state)
    restored = [CopyDirectory((), (Placement(MOVED, "c2"),)), DropMoved((MOVED,))]
    apply(backup, c.Batch(backup.epoch, backup.now_ms, restored, backup.setbacks))
    assert work_in(backup) == work_in(run.state), "a restore has brought back moved work"
    check_division(twin, run.rng.choice(run.old).state, clone(run.new[0].state))
    return "split"


def test_every_table_is_divided_or_kept_for_a_reason() -> None:
    divided = [section for sections in REMOVAL_STEPS.values() for section in sections]
    assert sorted([*divided, *KEPT_SECTIONS]) == sorted(
        [*State().tables.standalone, "uniques", "requests"]
    )


def test_a_few_seeds() -> None:
    assert "split" in [*map(run_seed, range(8))]


@pytest.mark.nightly
@pytest.mark.parametrize("first", range(0, 1_000, 100))
def test_a_thousand_seeds(first: int, record_property: Callable[[str, object], None]) -> None:
    record_property("seeds", list(range(first, first + 100)))
    outcomes = Counter(map(run_seed, range(first, first + 100)))
    assert outcomes["split"] > 50, outcomes
