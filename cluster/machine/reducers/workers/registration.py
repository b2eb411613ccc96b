"""Registers, updates, resizes and drains workers."""

from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, Registered, Rejected, Result
from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import WorkerVersion
from cluster.machine.stored.applications.tables import WorkerVersions
from cluster.machine.stored.workers.commands import (
    DrainWorker,
    RegisterWorker,
    ResizeWorker,
    UpdateWorker,
)
from cluster.machine.stored.workers.rows import WorkerRow, WorkerSpec
from quorate.wire.applications import VERSION_LABEL


@reduces(RegisterWorker)
def register_worker(state: State, command: RegisterWorker, effects: Effects) -> Result:
    worker_id = state.next_worker_id
    state.next_worker_id += 1
    state.tables.workers.add(WorkerRow(worker_id, command.spec, state.now_ms))
    _record_version(state, worker_id, command.spec)
    effects.workers_changed.append(worker_id)
    return Registered(worker_id)


def _record_version(state: State, worker_id: int, spec: WorkerSpec) -> None:
    if (version := state.tables.versions.find(spec.labels.get(VERSION_LABEL, ""))) is not None:
        state.tables[WorkerVersions].put(WorkerVersion(worker_id, version.name, version.release))


@reduces(UpdateWorker)
def update_worker(state: State, command: UpdateWorker, effects: Effects) -> Result:
    worker = state.tables.workers.get(command.worker_id)
    if worker is None:
        return Rejected.UNKNOWN_WORKER
    # A draining worker keeps draining after it reconnects.
    state.tables.workers.change(worker, command.spec, worker.draining)
    effects.workers_changed.append(worker.id)
    return Registered(worker.id)


@reduces(ResizeWorker)
def resize_worker(state: State, command: ResizeWorker, effects: Effects) -> Result:
    worker = state.tables.workers.get(command.worker_id)
    if worker is None:
        return Rejected.UNKNOWN_WORKER
    state.tables.workers.change(worker, replace(worker.spec, slots=command.slots), worker.draining)
    effects.workers_changed.append(worker.id)
    return DONE


@reduces(DrainWorker)
def drain_worker(state: State, command: DrainWorker, effects: Effects) -> Result:
    worker = state.tables.workers.get(command.worker_id)
    if worker is None:
        return Rejected.UNKNOWN_WORKER
    state.tables.workers.change(worker, worker.spec, True)
    effects.workers_changed.append(worker.id)
    return DONE
