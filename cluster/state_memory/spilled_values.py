"""The handles that stand for texts, attempts and dead letters in scratch files."""

import struct
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, pairwise
from operator import attrgetter
from typing import Any

from msgspec import Raw, Struct, msgpack
from msgspec.structs import replace

from cluster.machine.base.cold_values import ColdText
from cluster.machine.stored.jobs.dead_letter_rows import DeadJob, Failure
from cluster.machine.stored.jobs.rows import Attempt, Checkpoint, JobSpec, text_length
from cluster.machine.stored.jobs.storage.rows import Job, SpecRow, shared_number
from cluster.machine.stored.jobs.storage.snapshot_columns import (
    ExtraRow,
    decode_job_extra,
    extra_row,
)
from cluster.utils.fast_zlib import compress, decompress
from cluster.utils.scratch_files import SpilledBytes, hide_from_collector

VALUE_BYTES_MIN = 128  # A shorter value takes little more memory than its handle.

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
    """The start of a stored dead letter. Its payload, log, attempts and checkpoint follow."""

    finished_ms: int
    error_type: str
    message: str
    numbers: tuple[int, int, int, int, int, int, int]  # of `Job`, from `state` to `started_ms`
    extra: ExtraRow | None
    log_characters: int
    attempts: tuple[int, int] | None  # their number and characters
    spec: JobSpec | None  # None if it is the spec of the source
    checkpoint: tuple[int, str, bool] | None  # its attempt, owner and `has_types`
    sizes: list[int]  # of the parts that follow


_decode_head = msgpack.Decoder(_LetterHead).decode
_numbers_of = attrgetter(
    "state", "created_ms", "run_at_ms", "attempt", "failures", "worker_id", "started_ms"
)
_SIZES = struct.Struct("<II")  # Before each letter: the size of its head, and its whole size.
FIRST_READ_BYTES = 400  # Most heads are shorter.


def pack_letters(letters: Sequence[DeadJob]) -> bytes:
    """Return the stored form of the letters of one `SpilledLetters`."""
    return b"".join([_pack_letter(letter, letters[0].spec_row) for letter in letters])


def _pack_letter(letter: DeadJob, shared: SpecRow) -> bytes:
    job, extra, checkpoint = letter.job, letter.job.extra, letter.checkpoint
    attempts = None if extra is None else extra.attempts
    parts = (
        bytes(job.payload),
        pack(letter.log) if letter.log else b"",
        b"" if attempts is None else pack(attempts),
        b"" if checkpoint is None else bytes(checkpoint.state),
    )
    head = _LetterHead(
        finished_ms=letter.finished_ms,
        error_type=letter.error_type,
        message=str(letter.error_message),
        numbers=_numbers_of(job),
        extra=None if extra is None else replace(extra_row(extra), attempts=None),
        log_characters=len(letter.log),
        attempts=None if attempts is None else (len(attempts), text_length(attempts)),
        spec=None if job.spec_row is shared else job.spec_row.spec,
        checkpoint=None
        if checkpoint is None
        else (checkpoint.attempt, checkpoint.owner, checkpoint.has_types),
        sizes=[*map(len, parts)],
    )
    encoded = msgpack.encode(head)
    size = _SIZES.size + len(encoded) + sum(head.sizes)
    return b"".join((_SIZES.pack(len(encoded), size), encoded, *parts))


def letter_offsets(packed: bytes) -> list[int]:
    """Return where each letter begins in the result of `pack_letters`."""
    offsets, offset = list[int](), 0
    while offset < len(packed):
        offsets.append(offset)
        offset += _SIZES.unpack_from(packed, offset)[1]
    return offsets


class SpilledLetters(SpilledObject):
    """A `LetterSource` for dead letters that follow each other in a scratch file."""

    __slots__ = ("_has_one_spec", "spec_row")

    def __init__(self, stored: SpilledBytes, letters: Sequence[DeadJob]) -> None:
        super().__init__(stored, len(letters))
        self.spec_row = letters[0].spec_row
        self._has_one_spec = all(each.job.spec_row is self.spec_row for each in letters)

    def spec_row_at(self, offset: int) -> SpecRow:
        if self._has_one_spec:
            return self.spec_row
        head, _, _ = self._read_head(offset)
        return self._spec_row_of(head)

    def _spec_row_of(self, head: _LetterHead) -> SpecRow:
        return self.spec_row if head.spec is None else replace(self.spec_row, spec=head.spec)

    def _read_head(self, offset: int) -> tuple[_LetterHead, bytes, int]:
        """Return a letter's head, the bytes after it that were read too, and their offset."""
        data = bytes(self.stored[offset : offset + FIRST_READ_BYTES])
        end = _SIZES.size + _SIZES.unpack_from(data)[0]
        if end > len(data):
            data = bytes(self.stored[offset : offset + end])
        return _decode_head(data[_SIZES.size : end]), data[end:], offset + end

    def failure(self, job_id: int, offset: int) -> Failure:
        head, _, _ = self._read_head(offset)
        spec = head.spec or self.spec_row.spec
        return Failure(job_id, spec, head.error_type, head.message, head.finished_ms)

    def letter(self, job_id: int, offset: int) -> DeadJob:
        """Read the row. Its log, its attempts, and a long payload or checkpoint stay on disk."""
        head, rest, rest_offset = self._read_head(offset)
        bounds = pairwise(accumulate(head.sizes, initial=rest_offset))
        payload, log, attempts, saved = [self.stored[start:end] for start, end in bounds]
        job = Job(job_id, self._spec_row_of(head), payload, *head.numbers)
        if (size := len(payload)) < VALUE_BYTES_MIN:
            job.payload = rest[:size] if size <= len(rest) else bytes(payload)
        if head.extra is not None:
            job.extra = decode_job_extra(head.extra)
            if head.attempts is not None:
                job.extra.attempts = SpilledAttempts(attempts, *head.attempts)
        text: ColdText = SpilledText(log, head.log_characters) if log else ""
        letter = DeadJob(job, head.finished_ms, head.error_type, head.message, text)
        if head.checkpoint is not None:
            state = bytes(saved) if len(saved) < VALUE_BYTES_MIN else saved
            letter.checkpoint = Checkpoint(job_id, state, *head.checkpoint)
        return letter
