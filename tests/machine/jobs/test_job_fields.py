"""Tests that every field of a job's spec survives retries, triggers, clones and restores.

The test values are generated from the fields, so a new field is covered automatically.
"""

import typing
from typing import Any, get_args, get_origin

import msgspec
from machine_replicas import dump

from cluster.backup.restore import prepare_restored_state
from cluster.history.job_rows_to_records import from_history_record, to_history_record
from cluster.machine import commands as c
from cluster.machine import snapshot
from cluster.machine.apply import apply
from cluster.machine.base.feature_levels import LEVEL_17
from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger
from cluster.machine.feature_level_support import LEVEL_5
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec, changed_spec
from cluster.machine.stored.workers.rows import WorkerSpec
from tests.machine_driver import tell


def other_than(default: Any, kind: Any) -> Any:
    """Returns a value of this type that differs from the default."""
    while get_origin(kind) is typing.Annotated:
        kind = get_args(kind)[0]
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        return distinct(kind)
    if kind is bool:
        return not default
    if kind is int:
        return (default if isinstance(default, int) else 0) + 1
    if get_origin(kind) is tuple:
        return ("a tag",)
    assert kind is str, f"say here what a value of {kind} may be"
    return "fixed"


def distinct(struct: type[Any]) -> Any:
    hints = typing.get_type_hints(struct, include_extras=True)
    fields = msgspec.structs.fields(struct)
    return struct(**{f.name: other_than(f.default, hints[f.name]) for f in fields})


SPEC = distinct(JobSpec)
WORKER = WorkerSpec("w", 9, ("*",), (SPEC.name,))


def test_every_field_of_the_test_spec_differs_from_its_default() -> None:
    for name, value in msgspec.structs.asdict(JobSpec(SPEC.name)).items():
        assert name == "name" or getattr(SPEC, name) != value


def test_every_field_survives_a_death_a_trigger_and_a_snapshot() -> None:
    state = State()
    plan = TimingPlan((Trigger("0 3 * * *"),))
    put = c.PutSchedule("s", SPEC, b"", "", 0, 99_999, plan=plan, next_nominal_ms=99_999)
    tell(state, c.RaiseLevel(LEVEL_5), c.RegisterWorker(WORKER), put)
    tell(state, c.SubmitJobs([c.JobGroup(SPEC, [b"{}"])]), c.TriggerSchedule("s"))
    tell(state, c.AssignJobs(1, [1]), c.FailJobs(1, [c.JobFailure(1, 1, "E", "m", 0)]))
    state = snapshot.load([dump(state)])
    assert state.tables.dead[1].job.spec_row.spec == SPEC
    tell(state, c.RetryJobs([1]))
    state = snapshot.load([dump(state)])
    assert [state.tables.jobs[job_id].spec_row.spec for job_id in (1, 2)] == [SPEC, SPEC]


def test_a_change_leaves_all_other_fields_alone() -> None:
    """Retries, clones and manually triggered runs apply such changes."""
    changed = changed_spec(SPEC, c.JobChanges(b"payload", "q", None, 99), LEVEL_17)
    assert changed == msgspec.structs.replace(SPEC, queue="q", max_retries=99, payload_types="")
    assert changed_spec(changed, c.JobChanges(b"payload"), LEVEL_17) is changed


def test_every_field_survives_the_history_and_a_restore() -> None:
    """A finished job is cloned from the history; a restored cluster goes on with all jobs."""
    state = State()
    tell(state, c.RaiseLevel(LEVEL_5), c.RegisterWorker(WORKER))
    tell(state, c.SubmitJobs([c.JobGroup(SPEC, [b"{}", b"{}"])]), c.AssignJobs(1, [1]))
    batch = c.Batch(1, state.now_ms + 1, [c.CompleteJobs(1, [1], [1])])
    _, effects = apply(state, batch)
    (finished,) = effects.jobs_finished
    assert from_history_record(to_history_record(finished, 9)).job.spec_row.spec == SPEC
    restored = snapshot.load([dump(state)])
    prepare_restored_state(restored)
    assert restored.tables.jobs[2].spec_row.spec == SPEC
