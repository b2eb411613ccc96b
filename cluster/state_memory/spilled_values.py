"""The handles that stand for texts, attempts and dead letters in scratch files."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any

from msgspec import Raw, Struct, msgpack
from msgspec.structs import replace

from cluster.machine.base.cold_values import ColdText
from cluster.machine.jobs.dead_letters import DeadJob
from cluster.machine.jobs.storage.rows import Job, shared_number
from cluster.machine.jobs.storage.snapshot_columns import ExtraRow, decode_job_extra, extra_row
from cluster.machine.shared_value_types import Attempt, text_length
from cluster.utils.fast_zlib import compress, decompress
from cluster.utils.scratch_files import SpilledBytes, hide_from_collector

VALUE_BYTES_MIN = 128  # A shorter value takes little more memory than its handle.
TEXT_CHARACTERS_MIN = 256

_decode_attempts: Callable[[Raw], list[Attempt]] = msgpack.Decoder(list[Attempt]).decode


class SpilledObject:
    """A value that is in a scratch file as compressed MessagePack. Tracebacks repeat themselves."""

    __slots__ = ("_length", "stored")

    def __init__(self, stored: SpilledBytes, length: int) -> None:
        self.stored, self._length = stored, shared_number(length)
        hide_from_collector(self)

    def __len__(self) -> int:
        return self._length

    def read_for_encoding(self) -> Raw:
        return Raw(decompress(bytes(self.stored)))


class SpilledText(SpilledObject):
    __slots__ = ()

    def __str__(self) -> str:
        return msgpack.decode(self.read_for_encoding(), type=str)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, str | SpilledText) and str(self) == str(other)

    def __hash__(self) -> int:
        return hash(str(self))


class SpilledAttempts(SpilledObject, Sequence[Attempt]):
    """All past attempts of a job. They are spilled together, because an attempt takes 300 bytes of
    memory even without its texts. Each access to an item reads them all."""

    __slots__ = ("text_length",)

    def __init__(self, stored: SpilledBytes, count: int, characters: int) -> None:
        super().__init__(stored, count)
        self.text_length = shared_number(characters)

    def __iter__(self) -> Iterator[Attempt]:
        yield from _decode_attempts(self.read_for_encoding())

    def __reversed__(self) -> Iterator[Attempt]:
        return reversed(_decode_attempts(self.read_for_encoding()))

    def __getitem__(self, index: Any) -> Any:
        return [*self][index]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, list | SpilledAttempts) and [*self] == [*other]

    def __hash__(self) -> int:
        return hash((*self,))


def pack(value: object) -> bytes:
    """Return the stored form of a text or of attempts."""
    if isinstance(value, SpilledObject):
        return bytes(value.stored)
    return compress(msgpack.encode(value), 1)


class _LetterHead(Struct, array_like=True, gc=False):
    """The start of a stored dead letter. Its payload, log and attempts follow."""

    job_id: int
    numbers: tuple[int, int, int, int, int, int, int]  # of `Job`, from `state` to `started_ms`
    extra: ExtraRow | None
    message: str
    log_characters: int
    attempts: tuple[int, int] | None  # their number and characters
    sizes: list[int]  # of the parts that follow


_decode_head = msgpack.Decoder(_LetterHead).decode
HEAD_SIZE_BYTES = 4


def pack_letter(letter: DeadJob) -> bytes:
    job, extra = letter.job, letter.job.extra
    attempts = None if extra is None else extra.attempts
    parts = bytes(job.payload), pack(letter.log) if letter.log else b"", pack(attempts)
    numbers = (
        job.state, job.created_ms, job.run_at_ms, job.attempt, job.failures, job.worker_id,
        job.started_ms,
    )  # fmt: skip
    head = _LetterHead(
        job.id,
        numbers,
        None if extra is None else replace(extra_row(extra), attempts=None),
        str(letter.error_message),
        len(letter.log),
        None if attempts is None else (len(attempts), text_length(attempts)),
        [*map(len, parts)],
    )
    encoded = msgpack.encode(head)
    return b"".join((len(encoded).to_bytes(HEAD_SIZE_BYTES), encoded, *parts))


class SpilledLetter(SpilledObject):
    """A whole dead letter, which as a row with handles would take twice the memory. Its length is
    that of its head."""

    __slots__ = ("_short_message", "error_type", "finished_ms", "spec_row")

    def __init__(self, stored: SpilledBytes, letter: DeadJob, packed: bytes) -> None:
        super().__init__(stored, HEAD_SIZE_BYTES + int.from_bytes(packed[:HEAD_SIZE_BYTES]))
        self.spec_row, self.finished_ms = letter.spec_row, letter.finished_ms
        self.error_type, message = letter.error_type, letter.error_message
        self._short_message = message if len(message) < TEXT_CHARACTERS_MIN else None

    @property
    def error_message(self) -> ColdText:
        return self._head().message if self._short_message is None else self._short_message

    def _head(self) -> _LetterHead:
        return _decode_head(bytes(self.stored[HEAD_SIZE_BYTES : self._length]))

    def load(self) -> DeadJob:
        """Read the row. Its payload, log and attempts stay on disk."""
        head = self._head()
        bounds = pairwise(accumulate(head.sizes, initial=self._length))
        payload, log, attempts = [self.stored[start:end] for start, end in bounds]
        is_short = len(payload) < VALUE_BYTES_MIN
        job = Job(
            head.job_id, self.spec_row, bytes(payload) if is_short else payload, *head.numbers
        )
        if head.extra is not None:
            job.extra = decode_job_extra(head.extra)
            if head.attempts is not None:
                job.extra.attempts = SpilledAttempts(attempts, *head.attempts)
        text: ColdText = SpilledText(log, head.log_characters) if log else ""
        return DeadJob(job, self.finished_ms, self.error_type, head.message, text)
