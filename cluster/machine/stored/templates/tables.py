"""The tables of templates."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace
from sortedcontainers import SortedSet

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.named_resources import NamedTable
from cluster.machine.base.snapshot_record_splitting import chunks_by_weight
from cluster.machine.base.tenant_row_quotas import TenantUsage, prefix_owner
from cluster.machine.stored.templates.rows import Template

TAGS_MAX = 100
BYTES_MAX = 256 << 20  # for all templates, which every node keeps in memory
BYTES_SHARE = 4 << 20  # guaranteed to each tenant beyond that limit


class Templates(NamedTable[Template]):
    """The table of templates. Rows may be large, so snapshot records are limited by size."""

    section, record, rows_max = "templates", list[Template], 10_000

    def __init__(self) -> None:
        super().__init__()
        self.bytes = TenantUsage()
        self.shared = SortedSet()  # names of the templates that are shared with tenants
        self.writes = 0  # a local counter by which the leader detects changes

    def put(self, row: Template) -> None:
        old = self.find(row.name)
        self.bytes.add(prefix_owner(row.name), row.size - (old.size if old is not None else 0))
        super().put(row)
        self.writes += 1
        if row.shared:
            self.shared.add(row.name)
        else:
            self.shared.discard(row.name)

    def drop(self, name: str) -> None:
        self.bytes.add(prefix_owner(name), -self._rows[name].size)
        self.shared.discard(name)
        super().drop(name)

    def records(self) -> Iterator[list[Template]]:
        return chunks_by_weight(self.rows(), _weight)

    def skip_versions(self, count: int) -> None:
        """Do nothing after a restore, because a template version is also identified by its
        content."""

    def set_back(self, shift: ClockCorrection) -> None:
        for row in [*self.rows()]:
            versions = [
                replace(v, created_ms=shift.correct_past(v.created_ms)) for v in row.versions
            ]
            activations = [replace(a, at_ms=shift.correct_past(a.at_ms)) for a in row.activations]
            self.put(
                replace(
                    row,
                    versions=tuple(versions),
                    activations=tuple(activations),
                    changed_ms=shift.correct_past(row.changed_ms),
                )
            )

    def check(self) -> None:
        assert self.bytes.total == sum(row.size for row in self.rows()), "wrong size of templates"
        assert [*self.shared] == sorted(row.name for row in self.rows() if row.shared), (
            "the index of shared templates is wrong"
        )
        for row in self.rows():
            numbers = {each.number for each in row.versions}
            assert {*row.tags.values()} <= numbers, "a tag refers to a deleted version"
            assert row.active in {0, *numbers}, "the active version was deleted"


def _weight(rows: Sequence[Template]) -> int:
    return sum([row.size for row in rows])
