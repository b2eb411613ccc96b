"""The tables of applications, of their versions, and of the version that each worker ran."""

from collections import deque
from collections.abc import Callable, Iterator, Sequence

from msgspec.structs import replace

from cluster.machine.base.change_flag import ChangeFlag
from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.named_resources import NamedTable
from cluster.machine.base.snapshot_record_splitting import chunks_by_weight
from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.base.tenant_row_quotas import TenantUsage, prefix_owner
from cluster.machine.stored.applications.rows import (
    WORKERS_REMEMBERED,
    Application,
    CalledKind,
    ChosenGraph,
    Key,
    LaneOwner,
    OwnCall,
    Owned,
    OwnedKind,
    Version,
    WorkerVersion,
    application_of,
)

IDLE_VERSIONS_MAX = 10  # per application, not counting current, pinned and live versions
DEPLOYS_MAX = 50
BYTES_MAX = 256 << 20  # for all manifests, which every node keeps in memory
BYTES_SHARE = 16 << 20  # guaranteed to each tenant beyond that limit


class Applications(NamedTable[Application]):
    """The table of applications. The leader detects changes by the local counter `writes`, and
    changes of private queues by `private_writes`."""

    section, row, rows_max, rows_share = "applications", Application, 1_000, 20

    def __init__(self) -> None:
        super().__init__()
        self.owners: dict[tuple[str, str], tuple[str, Owned]] = {}  # by kind and stored name
        self.writes = 0
        self.private_writes = 0
        self.changed = ChangeFlag()
        # A cache of `lane_owner`, which is valid while `Versions.writes` equals the basis.
        self.lane_owners: dict[tuple[str, str], LaneOwner] = {}
        self.lane_owners_basis = 0

    def put(self, row: Application) -> None:
        old = self.find(row.name) or Application(row.name)
        self.private_writes += row.private != old.private
        self._disown(row.name)
        super().put(row)
        self.owners.update({(each.kind, each.stored_as): (row.name, each) for each in row.owned})

    def drop(self, name: str) -> None:
        self._disown(name)
        super().drop(name)

    def _disown(self, name: str) -> None:
        self.writes += 1
        self.changed.is_set = True
        self.lane_owners.clear()
        for each in (self.find(name) or Application(name)).owned:
            del self.owners[each.kind, each.stored_as]

    def release(self, kind: OwnedKind, stored_as: str) -> None:
        """Forget who owned a definition that was deleted."""
        if (found := self.owners.get((kind, stored_as))) is not None:
            row = self._rows[found[0]]
            owned = tuple(each for each in row.owned if each != found[1])
            self.put(replace(row, owned=owned, version=row.version + 1))

    def set_back(self, shift: ClockCorrection) -> None:
        for row in [*self.rows()]:
            owned = [
                replace(each, stopped_ms=each.stopped_ms and shift.correct_past(each.stopped_ms))
                for each in row.owned
            ]
            deploys = [replace(each, at_ms=shift.correct_past(each.at_ms)) for each in row.deploys]
            self.put(replace(row, owned=tuple(owned), deploys=tuple(deploys)))

    def check(self) -> None:
        count = sum(len(row.owned) for row in self.rows())
        assert count == len(self.owners), "a definition has two owners"


class Versions(NamedTable[Version]):
    """The table of versions. Rows may be large, so snapshot records are limited by size."""

    section, record, rows_max = "application_versions", list[Version], 20_000
    timestamp_fields = ("created_ms",)

    def __init__(self) -> None:
        super().__init__()
        self.bytes = TenantUsage()
        self.writes = 0  # A local counter, as in `Applications`.
        self.changed = ChangeFlag()
        self.with_limits = 0  # the number of versions that declare a limit

    def put(self, row: Version) -> None:
        old = self.find(row.name)
        self.bytes.add(prefix_owner(row.name), row.size - (0 if old is None else old.size))
        self.writes += 1
        self.changed.is_set = True
        self.with_limits += bool(row.outline.limits) - bool(old and old.outline.limits)
        super().put(row)

    def drop(self, name: str) -> None:
        self.bytes.add(prefix_owner(name), -self._rows[name].size)
        self.writes += 1
        self.changed.is_set = True
        self.with_limits -= bool(self._rows[name].outline.limits)
        super().drop(name)

    def count_crash(self, name: str, lost_attempts: int) -> None:
        if (row := self.find(name)) is not None:
            self.put(replace(row, crashes=row.crashes + 1, failed=row.failed + lost_attempts))

    def of(self, application: str) -> list[Version]:
        """Return the versions of an application, newest first."""
        rows = self.page(f"{application}@", "", len(self))
        return sorted(rows, key=lambda row: -row.rank)

    def records(self) -> Iterator[list[Version]]:
        return chunks_by_weight(self.rows(), _weight)

    def skip_versions(self, count: int) -> None:
        """Do nothing after a restore, because a version is identified by its content."""

    def check(self) -> None:
        assert self.bytes.total == _weight([*self.rows()]), "wrong size of versions"


def _weight(rows: Sequence[Version]) -> int:
    return sum([row.size for row in rows])


class WorkerVersions(KeyedTable[int, WorkerVersion]):
    """The version of each worker, also after it has left. An attempt records its worker, so this
    table gives its version at no cost to the job."""

    section, row = "worker_versions", WorkerVersion

    def __init__(self) -> None:
        super().__init__()
        self._ids: dict[str, deque[int]] = {}  # by application, oldest first
        self._last_ids: dict[str, int] = {}  # by version

    def find(self, worker_id: int) -> WorkerVersion | None:
        return self._rows.get(worker_id)

    def last_worker_id(self, version_name: str) -> int:
        """Return 0 if no worker has run the version, as when only a CI runner has sent it."""
        return self._last_ids.get(version_name, 0)

    def of(self, application: str) -> list[WorkerVersion]:
        return [self._rows[worker_id] for worker_id in self._ids.get(application, ())]

    def put(self, row: WorkerVersion) -> None:
        """Add a row. A worker keeps its first version, because it runs one program."""
        if row.worker_id not in self._rows:
            self._rows[row.worker_id] = row
            self._last_ids[row.version] = row.worker_id
            ids = self._ids.setdefault(application_of(row.version), deque())
            ids.append(row.worker_id)
            if len(ids) > WORKERS_REMEMBERED:
                self._remove(ids.popleft())

    def forget(self, application: str) -> None:
        for worker_id in self._ids.pop(application, ()):
            self._remove(worker_id)

    def _remove(self, worker_id: int) -> None:
        version = self._rows.pop(worker_id).version
        if self._last_ids[version] == worker_id:
            del self._last_ids[version]


class ChosenGraphs(KeyedTable[int, ChosenGraph]):
    """The workflow runs whose graph an operator has chosen for a rerun. They are not compared with
    the code."""

    section, row = "chosen_graphs", ChosenGraph

    def __init__(self) -> None:
        super().__init__()
        self.by_id = self._rows

    def put(self, row: ChosenGraph) -> None:
        self._rows[row.workflow_id] = row


class OwnCalls(KeyedTable[Key, OwnCall]):
    """Invariant: a stored version of its application declares the name of each row. `tasks` and
    `workflows` have the applications with a row, by name."""

    section, row = "own_calls", OwnCall

    def __init__(self) -> None:
        super().__init__()
        self.tasks: dict[str, set[str]] = {}
        self.workflows: dict[str, set[str]] = {}

    def _index(self, kind: CalledKind) -> dict[str, set[str]]:
        return self.tasks if kind == "task" else self.workflows

    def find(self, key: Key) -> OwnCall | None:
        return self._rows.get(key)

    def put(self, row: OwnCall) -> None:
        self._rows[row.key] = row
        self._index(row.kind).setdefault(row.name, set()).add(row.application)

    def drop(self, key: Key) -> None:
        application, kind, name = key
        if self._rows.pop(key, None) is not None:
            index = self._index(kind)
            index[name].remove(application)
            if not index[name]:
                del index[name]

    def note(
        self,
        kind: CalledKind,
        name: str,
        queue: str,
        is_own: Callable[[str], bool] = lambda application: False,
    ) -> None:
        """Record a new job or run. An application without a tenant may serve any tenant's queue."""
        for application in sorted(self._index(kind).get(name, ())):
            row = self._rows[application, kind, name]
            if is_own(application):
                if not row.has_run:
                    self.put(replace(row, has_run=True))
            elif prefix_owner(application) in ("", prefix_owner(queue)):
                self.drop(row.key)
