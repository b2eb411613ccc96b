"""The table of circuit breakers. Their rules are in `reducers.limits.circuit_breakers`."""

from msgspec.structs import replace

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.feature_levels import LEVEL_12
from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.base.tenant_row_quotas import Tenancy, TenantUsage
from cluster.machine.stored.limits.rows import Breaker, LimitSubject

BREAKERS_MAX, BREAKERS_SHARE = 100_000, 1_000


def breaker_of(subject: LimitSubject) -> LimitSubject:
    """Return the subject that identifies the breaker of a task or key value."""
    return LimitSubject("breaker", subject.name, subject.value)


class Breakers(KeyedTable[LimitSubject, Breaker]):
    """The table of circuit breakers. `open` indexes the open ones, and `probes` maps each running
    probe job to its breakers."""

    section = "breakers"
    row = Breaker

    def __init__(self) -> None:
        super().__init__()
        self.open: dict[LimitSubject, Breaker] = {}
        self.probes: dict[int, list[LimitSubject]] = {}
        self.usage = TenantUsage()
        self._by_owner: dict[str, dict[LimitSubject, None]] = {}  # in the order of `_rows`

    def make_room(self, tenancy: Tenancy, subject: LimitSubject) -> bool:
        """Return whether there is room for a new breaker. If the table is full, evict the owner's
        breaker with the oldest last failure, provided that it is closed."""
        if self.usage.has_room(tenancy, subject.owner, 1, limit=BREAKERS_MAX, share=BREAKERS_SHARE):
            return True
        owner_breakers = self._by_owner.get(subject.owner, {})
        oldest = next(iter(owner_breakers if tenancy.level >= LEVEL_12 else self._rows), None)
        if oldest is None or oldest in self.open:
            return False
        self.drop(oldest)
        return True

    def find(self, subject: LimitSubject) -> Breaker | None:
        return self._rows.get(subject)

    def put(self, row: Breaker) -> None:
        self.drop(row.subject)
        self._rows[row.subject] = row
        self.usage.add(owner := row.subject.owner)
        self._by_owner.setdefault(owner, {})[row.subject] = None
        if row.opened_ms:
            self.open[row.subject] = row
        if row.probe_id:
            self.probes.setdefault(row.probe_id, []).append(row.subject)

    def drop(self, subject: LimitSubject) -> None:
        row = self._rows.pop(subject, None)
        if row is None:
            return
        self.open.pop(subject, None)
        self.usage.add(owner := subject.owner, -1)
        del self._by_owner[owner][subject]
        if not self._by_owner[owner]:
            del self._by_owner[owner]
        if row.probe_id:
            probed_subjects = self.probes[row.probe_id]
            probed_subjects.remove(subject)
            if not probed_subjects:
                del self.probes[row.probe_id]

    def start_probe(self, subject: LimitSubject, job_id: int) -> None:
        """Record that this job is the breaker's probe."""
        self.put(replace(self._rows[subject], probe_id=job_id, probe_waits=False))

    def set_back(self, shift: ClockCorrection) -> None:
        for row in [*self.open.values()]:
            self.put(replace(row, opened_ms=shift.correct_past(row.opened_ms)))

    def check(self) -> None:
        rows = self._rows.values()
        assert self.open == {row.subject: row for row in rows if row.opened_ms}, "wrong open index"
        probes = sorted((row.probe_id, row.subject) for row in rows if row.probe_id)
        indexed = sorted(
            (job_id, each) for job_id, subjects in self.probes.items() for each in subjects
        )
        assert probes == indexed, "the index of probes is wrong"
        assert all(row.in_a_row or row.opened_ms for row in rows), "an empty breaker is stored"
