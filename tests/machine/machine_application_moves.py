"""Random commands about named applications; see `machine_moves`."""

from machine_schedule_moves import OVERLAPS, PLAIN
from machine_values import Move, later, pick, spec_of
from msgspec.structs import replace

from cluster.machine import commands as c
from cluster.machine.base.feature_levels import LEVEL_14, LEVEL_15, LEVEL_16
from cluster.machine.state import State
from cluster.machine.stored.applications.commands import (
    AdmitCanary,
    Change,
    ChooseGraphs,
    CountAttempts,
    DeleteApplication,
    DeployRelease,
    PinVersion,
    PromoteRelease,
    RetireReleases,
    StoreVersion,
    SwitchVersion,
)
from cluster.machine.stored.applications.rows import Outline, Owned, TaskCode, Version
from cluster.machine.stored.hooks.commands import PutRule
from cluster.machine.stored.hooks.rows import Rule
from cluster.machine.stored.schedules.commands import PutOpenSchedule, UpdateRuns


def application(state: State, m: Move) -> c.Command | None:
    if state.level < LEVEL_14:
        return None
    name = ("shop", "shop", "red.shop")[m.a % 3]
    version = f"{name}@{m.b % 2}"
    if state.tables.outdated_runs and m.c % 2:
        return UpdateRuns(tuple(state.tables.outdated_runs.by_id))
    if state.tables.versions.find(version) is None or m.c == 0:
        row = Version(version, f"r{m.b % 2}", b"{}", Outline(("default",)), (f"q{m.d % 2}",), ())
        if state.level >= LEVEL_15:
            tasks = {"a": TaskCode("default", (), "", "digest;order")}
            row = replace(row, outline=Outline(("default",), tasks))
        return StoreVersion(row, row.served if state.level >= LEVEL_15 else ())
    flow_id = pick([*state.tables.workflows.by_id], m.d)
    others = {
        1: UpdateRuns((flow_id,)),
        2: PinVersion(name, version * (m.d % 2)),
        3: CountAttempts(version, m.a, m.d),
        4: ChooseGraphs((flow_id,), bool(m.d % 2)),
        5: DeleteApplication(name),
    }
    if state.level >= LEVEL_15 and m.a % 2:
        others[1] = AdmitCanary(name, f"r{m.d % 3}")
        others[3] = RetireReleases(name, (f"r{m.d % 3}",))
        spec = replace(spec_of(m.d), contract="digest;order")
        others[4] = c.SubmitJobs([c.JobGroup(spec, [b"1"])])
        deploy = DeployRelease(_switch(state, name, version, m), ("arguments:a",))
        if state.level >= LEVEL_16 and m.d % 2:
            deploy = PromoteRelease(deploy.switch, deploy.accepted)
        return others.get(m.c, deploy)
    return others.get(m.c) or _switch(state, name, version, m)


def _switch(state: State, name: str, version: str, m: Move) -> SwitchVersion:
    """Takes over a schedule that other moves use too, and changes or stops it."""
    schedule_id = ("nightly", "s1", "s2")[m.d % 3]
    owned, old = (
        Owned("schedule", schedule_id, schedule_id),
        state.tables.schedules.get(schedule_id),
    )
    change: Change = PutOpenSchedule(
        schedule_id, spec_of(m.c), b"%d" % m.b, "", 0, later(state, m.d), old is not None,
        plan=PLAIN, overlap=OVERLAPS[m.a % 6],
    )  # fmt: skip
    if old is not None and m.c == 6:
        owned, change = replace(owned, stopped_ms=state.now_ms), c.PauseSchedule(schedule_id)
    revision = state.tables.applications.find(name).version + (m.c == 7)
    changes = (change, PutRule(Rule("declared", "paid:*", b"{}")))
    pools = (f"{name}@{1 - m.b % 2}",) if state.level >= LEVEL_15 and m.d % 2 else ()
    owned = replace(owned, kept_for="".join(pools))
    return SwitchVersion(name, revision, version, (), (owned,), (), changes, (), pools)
