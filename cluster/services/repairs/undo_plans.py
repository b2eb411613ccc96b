"""Decides and describes how the cancelled durable functions go on that `quorate undo` restores.

The interrupted task of a restored caller runs again with the same `public_id`, unless the task was
undone. A caller cannot be restored while a task with an undo is stopping, once a call with an undo
has begun, or if an unfinished called function has used a key.
"""

from collections.abc import Awaitable, Callable

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.reducers.journals.repair_decisions import restoration_checksum
from cluster.machine.reducers.undo.job_restoration import (
    UndoPageData,
    is_dry_run_reliable,
    plan_restoration,
    predict_unrestorable,
)
from cluster.machine.stored.durable.rows import Decision, Function, Trim
from cluster.machine.stored.undo.before_image import BeforeImage, interrupted_calls
from cluster.machine.stored.undo.commands import Undo
from cluster.machine.stored.undo.rows import UndoPage
from cluster.services.access.principals import PRINCIPAL
from cluster.services.base.errors import ProblemError
from cluster.services.repairs.journal_preview import describe_trim
from cluster.services.repairs.preview import UNLESS_MARKED, Preview
from cluster.services.repairs.unserved_jobs import UnservedJobs
from quorate.wire.repairs import OLD_KEY, UNCONFIRMED, YES, RepairedWork, RepairPreview

JOBS_READ_MAX = 2_000  # A preview only counts further jobs.


class UndoPlan:
    """Call `preview`, and then `command` for each page. `find_completed` returns the dependencies
    and interrupted calls of a page that have completed."""

    def __init__(
        self,
        node: NodeParts,
        confirm: str | None,
        find_completed: Callable[[BeforeImage], Awaitable[list[int]]],
    ) -> None:
        self._node = node
        self._confirm = confirm
        self._find_completed = find_completed
        self._slicer = TimeSlicer(node.clock)
        self._unserved_jobs = UnservedJobs(node.raft.state)
        self._digests: dict[int, str] = {}  # of each function's part of the preview

    async def preview(self, pages: list[UndoPage]) -> RepairPreview:
        """Raises ProblemError unless the preview is confirmed. The undo of a purge or a replay
        restores dead letters, and so repeats nothing."""
        preview = Preview()
        is_predictable = is_dry_run_reliable(pages)
        scanned = 0
        for page in pages:
            if page.kind != "cancelled":
                continue
            scanned += page.jobs
            if scanned <= JOBS_READ_MAX:
                await self._describe(page, preview, is_predictable=is_predictable)
        other_jobs = scanned - preview.refused - len(self._digests)
        if other_jobs > 0:
            preview.add(
                [RepairedWork("cancelled jobs", "job", "unfinished", OLD_KEY, count=other_jobs)]
            )
        return preview.confirmed(self._confirm)

    async def _describe(self, page: UndoPage, preview: Preview, *, is_predictable: bool) -> None:
        if not await self._is_kept(page):
            return
        image = page.before_image()
        for spec in image.letters.specs:
            if PRINCIPAL.get().sees(spec.queue):
                preview.warn(self._unserved_jobs.problem(spec))
        completed = []
        if any(map(interrupted_calls, image.functions)):
            completed = await self._find_completed(image)
        if not await self._is_kept(page):
            return
        state = self._node.raft.state
        refused = predict_unrestorable(state, page) if is_predictable and image.has_more else {}
        preview.refused += len(refused)
        restored = {*image.letters.jobs.ids}.difference(refused)
        side_data = UndoPageData.of(state, page, image, completed)
        for row in image.functions:
            if row.job_id in restored:
                decision = await self._decide(row, side_data)
                work = self._work_of(image, row, decision.trim)
                self._digests[row.job_id] = Preview(work).answer().digest
                preview.add(work)

    async def command(self, page: UndoPage, image: BeforeImage | None) -> Undo:
        """`image` is set for cancelled jobs. Raises ProblemError if a function no longer matches
        the confirmed preview."""
        if image is None:
            return Undo(page.undo_id, page.number)
        completed = await self._find_completed(image)
        raft = self._node.raft
        decisions = {}
        if image.functions and await self._is_kept(page):
            side_data = UndoPageData.of(raft.state, page, image, completed)
            for row in image.functions:
                decisions[row.job_id] = await self._decide(row, side_data)
                self._require_confirmed(image, row, decisions[row.job_id].trim)
        return Undo(page.undo_id, page.number, completed, decisions or None)

    async def _decide(self, row: Function, side_data: UndoPageData) -> Decision:
        await self._slicer.step()
        await self._node.raft.between_entries()
        state = self._node.raft.state
        return Decision(restoration_checksum(state, row), plan_restoration(state, row, side_data))

    def _work_of(self, image: BeforeImage, row: Function, trim: Trim) -> list[RepairedWork]:
        needs = image.needs.get(row.job_id)
        return describe_trim(self._node, row, trim, locks=() if needs is None else needs.locks)

    def _require_confirmed(self, image: BeforeImage, row: Function, trim: Trim) -> None:
        if self._confirm == YES or row.job_id not in self._digests:
            return
        preview = Preview(self._work_of(image, row, trim)).answer()
        if preview.digest == self._digests[row.job_id]:
            return
        if self._confirm not in UNLESS_MARKED or preview.needs_confirmation:
            raise ProblemError(
                UNCONFIRMED,
                f"Job {row.job_id} has changed since its preview, so the undo has stopped. Repeat "
                "the undo to restore the remaining jobs.",
                preview=preview,
            )

    async def _is_kept(self, page: UndoPage) -> bool:
        """A concurrent request may have restored the page."""
        await self._slicer.step()
        await self._node.raft.between_entries()
        pages = self._node.raft.state.tables.undo_log.pages
        return pages.get(page.undo_id, {}).get(page.number) is page
