"""The stored values of the undo log."""

from typing import Literal

from msgspec import Struct

from cluster.machine.base.cold_values import ColdBytes
from cluster.machine.stored.undo.before_image import BeforeImage, decode_before_image

PAGE_OVERHEAD_BYTES = 200  # overhead per page

INDEXED_BYTES = 150  # overhead per job in the in-memory indexes

UndoKind = Literal["cancelled", "purged", "replayed", "followed", "schedule", "left"]


class UndoEntry(Struct, array_like=True, frozen=True, gc=False):
    """One bulk operation that can be undone.

    `jobs` counts the recorded jobs. Of these, `undone` were restored, `lost` were evicted for lack
    of space, and `left` cannot be restored. `pages` counts the pages written so far.
    """

    id: int
    at_ms: int
    action: str
    by: str = ""
    tenant: str = ""
    jobs: int = 0
    undone: int = 0
    lost: int = 0
    pages: int = 0
    left: int = 0
    covered: str = ""


class UndoPage(Struct, array_like=True, frozen=True, gc=False):
    """A part of an undo entry: `data` describes `jobs` jobs.

    * `ran`: the jobs whose attempts were told to stop. Their follow-up jobs are recorded later.
    * `first`: the lowest job id.
    * `tried`: the entry's `undone` count at the last attempt to restore this page, or -1.
    * `undos`: (function, first job, last job) for the jobs that compensate a function's calls.

    A "followed" page lists jobs that were created as a consequence of the operation. A "left" page
    lists jobs that cannot be restored, with the reasons.
    """

    undo_id: int
    number: int
    kind: UndoKind
    jobs: int
    data: ColdBytes
    ran: tuple[int, ...] = ()
    first: int = 0
    tried: int = -1
    undos: tuple[tuple[int, int, int], ...] = ()

    @property
    def size(self) -> int:
        indexed = len(self.ran) + len(self.undos)
        return len(self.data) + indexed * INDEXED_BYTES + PAGE_OVERHEAD_BYTES

    @property
    def turn(self) -> tuple[int, int, int]:
        """The sort key for restoring pages.

        First come cancelled jobs that the operation itself had caused, then jobs before their
        dependents, and last the "followed" pages.
        """
        if self.kind == "followed":
            return self.tried, 2, self.number
        if self.first > self.undo_id:
            return self.tried, 0, -self.first
        return self.tried, 1, self.first

    def before_image(self) -> BeforeImage:
        return decode_before_image(bytes(self.data))

    def named(self) -> list[int]:
        """Return the job ids of a page that only lists jobs: follow-up jobs (kind "followed") or
        jobs that cannot be restored (kind "left")."""
        data = bytes(self.data)
        return [int.from_bytes(data[at : at + 8], "big") for at in range(0, 8 * self.jobs, 8)]

    def codes(self) -> dict[int, int]:
        """Return the rejection code of each job in a page of unrestorable jobs (kind "left")."""
        return dict(zip(self.named(), bytes(self.data[8 * self.jobs :]), strict=True))


class UndoRecord(Struct, array_like=True, gc=False):
    """A snapshot record with some undo entries or pages."""

    entries: list[UndoEntry]
    pages: list[UndoPage]
