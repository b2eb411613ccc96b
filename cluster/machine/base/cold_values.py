"""The types of values that a node may move from memory to its scratch files.

A field with one of these types holds either the value or a handle to it, and
`cluster.state_memory.spilling` may exchange them whenever the event loop runs, and in
`State.note_built`. Each node decides for itself, so no result may depend on the form. `len()` and
slicing need no disk. `bytes()` and `str()` may read from it, so reducers pass values on without
reading them where they can. Encode rows with `encode_with_values`.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, Protocol

from msgspec import Struct, msgpack

if TYPE_CHECKING:  # Lets the type checker find code that mistakes a handle for its value.

    class ColdBytes(Protocol):
        def __len__(self) -> int: ...
        def __bytes__(self) -> bytes: ...
        def __getitem__(self, part: slice, /) -> ColdBytes: ...

    class ColdText(Protocol):
        def __len__(self) -> int: ...

else:
    ColdBytes, ColdText = bytes, str

# A row and the name of a field whose value may be on disk. None stands for a row that was examined
# in vain, so that a long search can be interrupted.
ColdField = tuple[Struct, str] | None


class ColdElement(Struct, gc=False):
    """Presents an element of a list or a dict as the field `value`. A removed element is None."""

    container: Any
    key: int

    @property
    def value(self) -> ColdBytes | None:
        try:
            value: ColdBytes = self.container[self.key]
        except LookupError:
            return None
        return value

    @value.setter
    def value(self, handle: ColdBytes) -> None:
        self.container[self.key] = handle


VALUE_PAGE_BYTES, VALUES_PER_PAGE = 8 << 10, 64  # Adding or taking a value copies the last page.


class ValuePage(Struct, array_like=True, frozen=True, gc=False):
    """Values that go to disk together, because each is hardly larger than a handle. A list of pages
    is a stack. `data` is a MessagePack list of the values, or the value itself if `count` is 1."""

    count: int
    data: ColdBytes

    @classmethod
    def of(cls, values: list[ColdBytes]) -> ValuePage:
        return cls(len(values), values[0] if len(values) == 1 else encode_with_values(values))

    def values(self) -> list[ColdBytes]:
        return [self.data] if self.count == 1 else msgpack.decode(bytes(self.data))


def push_values(pages: list[ValuePage], values: Iterable[ColdBytes]) -> None:
    size, last = (len(pages[-1].data), pages.pop().values()) if pages else (0, [])
    for value in values:
        is_full = len(last) == VALUES_PER_PAGE or size + len(value) > VALUE_PAGE_BYTES
        if last and is_full:
            pages.append(ValuePage.of(last))
            size, last = 0, []
        last.append(value)
        size += len(value)
    if last:
        pages.append(ValuePage.of(last))


def pop_values(pages: list[ValuePage], count: int) -> list[ColdBytes]:
    """Remove up to `count` values, and return them, the last first."""
    taken: list[ColdBytes] = []
    while pages and len(taken) < count:
        values = pages.pop().values()
        taken += take_last(values, count - len(taken))
        if values:
            pages.append(ValuePage.of(values))
    return taken


def take_last(values: list[ColdBytes], count: int) -> list[ColdBytes]:
    """Remove up to `count` values from the end of the list, and return them, the last first."""
    taken = values[: -count - 1 : -1]
    del values[len(values) - len(taken) :]
    return taken


def read_for_encoding(handle: object) -> object:
    """The `enc_hook` for MessagePack encoders of rows."""
    read = getattr(handle, "read_for_encoding", None)
    if read is None:
        raise TypeError(f"Encoding objects of type {type(handle).__name__} is unsupported")
    return read()


# MessagePack that is the same whether values are in memory or on disk.
encode_with_values = msgpack.Encoder(enc_hook=read_for_encoding).encode

# What a changed job takes until it is spilled, without its texts. An expiry has no command, and a
# short failure takes ten times the bytes of its command.
WARM_JOB_BYTES = 700


class WarmRows:
    """The rows that have recently got values in memory. These are hints for the node's spiller,
    which resets them, and not replicated state. A missing hint only keeps a value in memory.

    New jobs need no hint, because their ids ascend. A job that runs at once therefore pays nothing.
    """

    def __init__(self) -> None:
        # An upper estimate of the new values' bytes. The node adds the size of each log entry. A
        # reducer adds the size of values that it builds or reads back.
        self.size = 0
        self.first_new_job = 0
        self.records: set[str] = set()
        self.jobs: set[int] = set()  # live jobs and dead letters
        self.functions: dict[int, int] = {}  # job id -> index of its first new large record
        self.callers: set[int] = set()  # job ids
        self.checkpoints: set[int] = set()  # job ids
        self.events: set[str] = set()
        self.undo_pages: set[tuple[int, int]] = set()
        self.item_blocks: set[tuple[int, str, int]] = set()  # workflow, step and block
        self.workflows: set[int] = set()
        self.mailboxes: set[int] = set()  # job ids
        # Earlier hints that the spiller has yet to follow, the oldest first, each with its size.
        self.generations = deque[tuple[int, Iterator[ColdField]]]()

    def note_workflow(self, workflow_id: int, built_bytes: int = 0) -> None:
        """Note new values in a workflow's steps. `built_bytes` of them are not from the log."""
        self.workflows.add(workflow_id)
        self.size += built_bytes

    def note_last_page(self, workflow_id: int, pages: list[ValuePage]) -> None:
        """Call this before a change to a workflow's stack, which reads its last page back."""
        is_on_disk = bool(pages) and not isinstance(pages[-1].data, bytes)
        self.note_workflow(workflow_id, VALUE_PAGE_BYTES if is_on_disk else 0)

    def total_bytes(self) -> int:
        return self.size + WARM_JOB_BYTES * len(self.jobs)
