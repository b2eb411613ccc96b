"""The results of a map step's items, which the workflow keeps for the steps that read them.

Items end in any order. They are grouped by their index into blocks, and each block has a few pages
to which results are appended. A reader sorts one block at a time. A page's data is a cold value, so
an item takes only a few bytes of memory.

Invariant: a step with `keeps_items` has exactly one result for each completed item.

The item results of finished workflows may take a quarter of the disk space for the state, up to 1
GiB. Beyond that, the oldest such workflows of the largest tenant are evicted.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import chain

from msgspec import Raw, Struct, json

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.cold_values import ColdBytes, WarmRows
from cluster.machine.base.snapshot_record_splitting import DictRecords, chunks_by_weight

BLOCK_ITEMS = 128
PAGE_BYTES = 16 << 10  # Appending copies a page, so a page of this size takes no more results.
STEP_BYTES_MAX = 1 << 30

ItemResult = tuple[int, int, Raw]  # the item's index, its job's id, and its output

_decode = json.Decoder(list[tuple[int, Raw]]).decode


class ResultPage(Struct, array_like=True, gc=False):
    """Results of one block. `data` is a JSON list of `[job id, output]`. For each of them,
    `offsets` has one byte with the item's position in the block. From level 19 on, `types` has the
    offsets of the outputs that have types, by their description."""

    workflow_id: int
    step: str
    block_number: int
    offsets: bytes
    data: ColdBytes
    types: dict[str, bytes] = {}


def read_block(pages: Iterable[ResultPage]) -> list[ItemResult]:
    """Return the results of a block in item order. This may read from disk."""
    return sorted(
        (page.block_number * BLOCK_ITEMS + offset, *result)
        for page in pages
        for offset, result in zip(page.offsets, _decode(bytes(page.data)), strict=True)
    )


def types_by_index(pages: Iterable[ResultPage]) -> dict[int, str]:
    """Return the types of each result, which are "" for plain JSON."""
    found: dict[int, str] = {}
    for page in pages:
        first = page.block_number * BLOCK_ITEMS
        for types, offsets in (("", page.offsets), *page.types.items()):
            found.update((first + offset, types) for offset in offsets)
    return found


class ItemResults:
    """The table of pages, by workflow, step id and block."""

    section = "item_results"
    record = list[ResultPage]

    def __init__(self) -> None:
        self._pages: dict[int, dict[str, dict[int, list[ResultPage]]]] = {}
        self._counts: dict[int, dict[str, int]] = {}  # of the results, by workflow and step id
        self.bytes_by_workflow: dict[int, int] = {}
        self.warm = WarmRows()

    def __len__(self) -> int:
        return len(self._pages)

    def blocks(self, workflow_id: int, step: str) -> dict[int, list[ResultPage]]:
        return self._pages.get(workflow_id, {}).get(step, {})

    def count(self, workflow_id: int, step: str) -> int:
        return self._counts.get(workflow_id, {}).get(step, 0)

    def pages_of(self, workflow_id: int) -> Iterator[ResultPage]:
        for _, blocks in sorted(self._pages.get(workflow_id, {}).items()):
            yield from chain(*blocks.values())

    def add(
        self, workflow_id: int, step: str, index: int, job_id: int, output: bytes, types: str = ""
    ) -> None:
        block, offset = divmod(index, BLOCK_ITEMS)
        pages, entry = self.blocks(workflow_id, step).get(block), b"[%d,%b]" % (job_id, output)
        if not pages or len(pages[-1].data) >= PAGE_BYTES:
            typed = {types: bytes([offset])} if types else {}
            data = b"[%b]" % entry
            self.load(
                [
                    ResultPage(
                        workflow_id=workflow_id,
                        step=step,
                        block_number=block,
                        offsets=bytes([offset]),
                        data=data,
                        types=typed,
                    )
                ]
            )
            return
        # The page is replaced instead of changed, because a thread may be reading it.
        last = pages[-1]
        if not isinstance(last.data, bytes):
            self.warm.size += len(last.data)
        data = b"%b,%b]" % (bytes(last.data)[:-1], entry)
        typed = last.types
        if types:
            typed = typed | {types: typed.get(types, b"") + bytes([offset])}
        offsets = last.offsets + bytes([offset])
        pages[-1] = ResultPage(
            workflow_id=workflow_id,
            step=step,
            block_number=block,
            offsets=offsets,
            data=data,
            types=typed,
        )
        self._counts[workflow_id][step] += 1
        self.bytes_by_workflow[workflow_id] += _size(pages[-1:]) - _size([last])
        self.warm.item_blocks.add((workflow_id, step, block))

    def drop_step(self, workflow_id: int, step: str) -> None:
        if blocks := self._pages.get(workflow_id, {}).pop(step, None):
            del self._counts[workflow_id][step]
            self.bytes_by_workflow[workflow_id] -= _size(chain(*blocks.values()))
            if not self._pages[workflow_id]:
                self.drop(workflow_id)

    def drop(self, workflow_id: int) -> None:
        self._pages.pop(workflow_id, None)
        self._counts.pop(workflow_id, None)
        self.bytes_by_workflow.pop(workflow_id, None)

    def records(self) -> Iterator[list[ResultPage]]:
        return self._records_of(self._pages)

    def records_in_parts(self) -> DictRecords:
        return DictRecords([self._pages], self._records_of)

    def _records_of(self, workflow_ids: Iterable[int]) -> Iterator[list[ResultPage]]:
        return chunks_by_weight(chain.from_iterable(map(self.pages_of, workflow_ids)), _size)

    def load(self, record: Iterable[ResultPage]) -> None:
        sizes = self.bytes_by_workflow
        for page in record:
            blocks = self._pages.setdefault(page.workflow_id, {}).setdefault(page.step, {})
            blocks.setdefault(page.block_number, []).append(page)
            counts = self._counts.setdefault(page.workflow_id, {})
            counts[page.step] = counts.get(page.step, 0) + len(page.offsets)
            sizes[page.workflow_id] = sizes.get(page.workflow_id, 0) + _size([page])
            self.warm.item_blocks.add((page.workflow_id, page.step, page.block_number))

    def set_back(self, shift: ClockCorrection) -> None:
        """Pages have no timestamps."""

    def check(self) -> None:
        sizes = {each: _size(self.pages_of(each)) for each in self._pages}
        assert sizes == self.bytes_by_workflow, "wrong size of item results"
        assert self._counts.keys() == self._pages.keys(), "a workflow's results are not counted"
        for workflow_id in self._pages:
            items = [
                (p.step, p.block_number, n) for p in self.pages_of(workflow_id) for n in p.offsets
            ]
            assert len(items) == len(set(items)), f"workflow {workflow_id}: an item has two results"
            counts = Counter(step for step, _, _ in items)
            assert counts == self._counts[workflow_id], "wrong count of item results"


def _size(pages: Iterable[ResultPage]) -> int:
    return sum(len(page.data) + sum(map(len, page.types)) for page in pages)
