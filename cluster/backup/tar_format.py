"""The backup file format: a plain tar of the manifest, a snapshot and optionally the history.

The contents are checked against the manifest before they are used.
"""

import hashlib
import io
import tarfile
from collections.abc import Buffer, Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO

from quorate.system.transfer_progress import Report

from .errors import BackupError
from .manifest import MANIFEST, Manifest, ManifestPart, encode_manifest

CHUNK_BYTES = 1 << 20
END_OF_ARCHIVE = bytes(2 * tarfile.BLOCKSIZE)  # The end-of-archive marker of a tar.


# The content of a part: a file, or a function that yields the same non-empty chunks at each call.
PartSource = BinaryIO | Callable[[], Iterator[bytes]]


def size_and_checksum(file: BinaryIO) -> ManifestPart:
    """Return the size and checksum of the rest of a file, and rewind it."""
    part = measure_chunks(iter(partial(file.read, CHUNK_BYTES), b""))
    file.seek(0)
    return part


def measure_chunks(chunks: Iterable[bytes]) -> ManifestPart:
    digest, size = hashlib.sha256(), 0
    for chunk in chunks:
        digest.update(chunk)
        size += len(chunk)
    return ManifestPart(size, digest.hexdigest())


class FileExtent:
    """The first `size` bytes of an open file, which can be sent without copying. The consumer
    counts the bytes in `sent`, which may end up below `size` if the file shrinks."""

    def __init__(self, file: BinaryIO, size: int) -> None:
        self.file = file
        self.size = size
        self.sent = 0

    def chunks(self) -> Iterator[bytes]:
        """Read the remaining bytes in chunks, for consumers that cannot send from a file."""
        self.file.seek(self.sent)
        while chunk := self.file.read(min(CHUNK_BYTES, self.size - self.sent)):
            self.sent += len(chunk)
            yield chunk


def byte_chunks(parts: Iterable[bytes | FileExtent]) -> Iterator[bytes]:
    """Convert a mix of bytes and extents to non-empty chunks of bytes."""
    for part in parts:
        if isinstance(part, bytes):
            yield part
        else:
            yield from part.chunks()


def tar_size(manifest: Manifest) -> int:
    """Return the size in bytes of the backup that `manifest` describes."""
    sizes = {MANIFEST: len(encode_manifest(manifest))}
    return size_of_tar(sizes | {name: part.bytes for name, part in manifest.parts.items()})


def size_of_tar(sizes: dict[str, int]) -> int:
    """Return the size of a tar whose members have these names and sizes."""
    return len(END_OF_ARCHIVE) + sum(
        len(tar_header(name, size, 0)) + size + len(padding_of(size))
        for name, size in sizes.items()
    )


def stream_tar(manifest: Manifest, files: Mapping[str, PartSource]) -> Iterator[bytes]:
    """Yield the backup as chunks of bytes. This consumes `files`."""
    return byte_chunks(tar_parts(manifest, files))


def tar_parts(manifest: Manifest, files: Mapping[str, PartSource]) -> Iterator[bytes | FileExtent]:
    """Yield the backup as non-empty tar headers, padding and file extents."""
    text = encode_manifest(manifest)
    yield tar_header(MANIFEST, len(text), manifest.created_ms)
    yield text + padding_of(len(text))
    for name, part in manifest.parts.items():
        yield tar_header(name, part.bytes, manifest.created_ms)
        if callable(source := files[name]):
            yield from _unchanged(name, part, source())
        else:
            extent = FileExtent(source, part.bytes)
            yield extent
            if extent.sent < part.bytes:
                raise BackupError(
                    f"the backup's part {name} became shorter while it was sent; try again"
                )
        # An empty chunk would look like the end of the stream.
        if padding := padding_of(part.bytes):
            yield padding
    yield END_OF_ARCHIVE


def _unchanged(name: str, part: ManifestPart, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the chunks, and raise BackupError if the manifest does not describe them."""
    digest, size = hashlib.sha256(), 0
    for chunk in chunks:
        digest.update(chunk)
        if (size := size + len(chunk)) > part.bytes:
            break
        yield chunk
    if digest.hexdigest() != part.sha256:
        raise BackupError(f"the backup's part {name} changed while it was sent; try again")


def tar_header(name: str, size: int, created_ms: int) -> bytes:
    info = tarfile.TarInfo(name)
    info.size, info.mtime, info.mode = size, created_ms // 1000, 0o600
    return info.tobuf(tarfile.PAX_FORMAT)


def padding_of(size: int) -> bytes:
    return bytes(-size % tarfile.BLOCKSIZE)


class _CountedPart(io.RawIOBase):
    """Passes the size of each read to `count`."""

    def __init__(self, file: io.BufferedReader[Any], count: Callable[[int], None]) -> None:
        self._file = file
        self._count = count

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        return self._file.seek(offset, whence)

    def readinto(self, buffer: Buffer) -> int:
        size = self._file.readinto(buffer)
        self._count(size)
        return size


class BackupReader:
    """An open backup, used as a context manager. `path` is the name that the user gave, and `file`
    is the plain tar that it was unpacked to."""

    def __init__(
        self,
        path: Path,
        tar: tarfile.TarFile,
        manifest: Manifest,
        file: Path,
        exit_stack: ExitStack,
    ) -> None:
        self.path = path
        self.manifest = manifest
        self._tar = tar
        self._file = file
        self._exit_stack = exit_stack
        self._report: Report | None = None
        self._read_bytes = 0

    def report_to(self, report: Report) -> None:
        """Report the progress of a restore or a verification."""
        self._report = report

    def _count(self, size: int) -> None:
        """Each part is read twice: for its checksum, and for its content."""
        self._read_bytes += size
        if self._report is not None:
            total = sum(part.bytes for part in self.manifest.parts.values())
            self._report(min(self._read_bytes // 2, total), total)

    def __enter__(self) -> BackupReader:
        return self

    def __exit__(self, *error: object) -> None:
        self._exit_stack.close()

    def has(self, name: str) -> bool:
        return name in self.manifest.parts

    def open(self, name: str) -> BinaryIO:
        """Open one part as a file, without checking later parts. Raises BackupError if it is
        missing."""
        try:
            file = next(self._tar.extractfile(info) for info in self._tar if info.name == name)
        except (StopIteration, tarfile.TarError) as error:
            raise BackupError(
                f"the backup {self.path} has no {name}, or is cut off: copy it again"
            ) from error
        assert isinstance(file, io.BufferedReader)
        return io.BufferedReader(_CountedPart(file, self._count))

    def check(self) -> None:
        """Verify every part's checksum and the end of the tar. Raises BackupError."""
        for name, part in self.manifest.parts.items():
            try:
                with self.open(name) as file:
                    actual = size_and_checksum(file)
            except (OSError, tarfile.TarError) as error:
                raise BackupError(
                    f"the backup {self.path}: {name} cannot be read: {error}; copy the backup again"
                ) from error
            if actual != part:
                raise BackupError(
                    f"the backup {self.path}: {name} is damaged ({actual.bytes} bytes, sha256 "
                    f"{actual.sha256}; it had {part.bytes}, {part.sha256}): use an undamaged copy "
                    "or a different backup"
                )
        self._check_end()

    def _check_end(self) -> None:
        """Detect a truncated copy, even if it lacks only the end-of-archive marker."""
        content_end, padding = 0, b""
        # The file ends right after the last part, without padding.
        with suppress(tarfile.TarError):
            for part in self._tar:
                content_end, padding = part.offset_data + part.size, padding_of(part.size)
        end = content_end + len(padding) + len(END_OF_ARCHIVE)
        size = self._file.stat().st_size
        # Earlier releases omitted the marker if the last part filled its block. Such a file is
        # complete.
        lacks_end_marker = size == content_end and not padding
        if size < end and not lacks_end_marker:
            raise BackupError(
                f"the backup {self.path} is cut off at {size} of {end} bytes: copy it again"
            )
