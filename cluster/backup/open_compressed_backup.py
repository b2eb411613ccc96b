"""Opens a backup even if it was compressed, zipped, packed again or unpacked into a folder.

Other well-known file types get a specific error message, so that users do not suspect
corruption.
"""

import bz2
import gzip
import lzma
import shutil
import tarfile
import zipfile
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path, PurePosixPath
from typing import IO, Any, BinaryIO, NamedTuple

from quorate.system.self_cleaning_temp_folders import LockedTempFolder

from .errors import BackupError
from .manifest import MANIFEST, Manifest, decode_manifest
from .tar_format import BackupReader, stream_tar

LAYERS_MAX = 5  # Allows, for example, a tar in a tar in a zip.
CHUNK_BYTES = 1 << 20
HEAD_BYTES = 32  # Enough to recognize the file type.
DECOMPRESSORS: dict[bytes, Callable[[Any], Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\x00": lzma.open,
}
ZIP = b"PK\x03\x04"
UNSUPPORTED_FORMATS = {
    b"\x28\xb5\x2f\xfd": "is compressed with zstd: unpack it first (zstd -d)",
    b"\x04\x22\x4d\x18": "is compressed with lz4: unpack it first (lz4 -d)",
    b"7z\xbc\xaf": "is a 7z archive: unpack it first",
    b"Rar!": "is a RAR archive: unpack it first",
    b"Salted__": "is encrypted (openssl): decrypt it first",
    b"age-encryption.org": "is encrypted (age): decrypt it first",
    b"-----BEGIN PGP": "is encrypted (PGP): decrypt it first",
    b"QRTKEPT1": (
        "is an archived log, not a backup: give a full backup (full-....tar), and this file's "
        "folder with --log"
    ),
    b"QRTSNAP1": "is a node's snapshot, not a backup: give a full backup (full-....tar)",
    b"<": "is a web page or an error in XML, not a backup: download it again",
}
# Errors of a damaged compressed stream.
DECOMPRESSION_ERRORS = (EOFError, gzip.BadGzipFile, lzma.LZMAError, zlib.error)
ARCHIVE_ERRORS = (*DECOMPRESSION_ERRORS, OSError, tarfile.TarError, zipfile.BadZipFile)
ENCRYPTED_ZIP_ERRORS = (
    RuntimeError,
    NotImplementedError,
)  # zipfile raises these for an encrypted archive.


def open_backup_file(path: Path) -> BackupReader:
    """Open a backup and read its manifest, without verifying its parts. Raises BackupError."""
    with ExitStack() as stack:
        try:
            scratch = stack.enter_context(LockedTempFolder("quorate-backup-"))
        except OSError as error:
            raise BackupError(
                f"the backup {path} cannot be opened, because no temporary folder can be created: "
                f"{error}; set TMPDIR to a writable folder with free space"
            ) from error
        try:
            file = unpacked(path, scratch)
            tar = stack.enter_context(tarfile.open(file, "r:"))
            first = tar.next()
            if first is None or first.name != MANIFEST:
                raise ValueError(f"the archive does not begin with {MANIFEST}")
            manifest = decode_manifest(_part(tar, first).read())
        except (OSError, ValueError, tarfile.TarError) as error:
            if _is_system_error(error):
                raise BackupError(f"the backup {path} cannot be read: {error}") from error
            raise BackupError(f"{path} is not a backup: {error}") from error
        return BackupReader(path, tar, manifest, file, stack.pop_all())


def read_manifest(file: BinaryIO) -> Manifest:
    """Read a backup's manifest, however it is packed, reading little beyond the file's start.
    Raises OSError or ValueError."""
    with ExitStack() as stack:
        layer: IO[bytes] = file
        for _ in range(LAYERS_MAX):
            try:
                head = layer.read(HEAD_BYTES)
                layer.seek(0)
                openers = [
                    opener for magic, opener in DECOMPRESSORS.items() if head.startswith(magic)
                ]
                if openers:
                    layer = stack.enter_context(openers[0](layer))
                    continue
                name, layer = _manifest_or_first_member(layer, head.startswith(ZIP), stack)
                if name == MANIFEST:
                    return decode_manifest(layer.read())
            except (*ARCHIVE_ERRORS, *ENCRYPTED_ZIP_ERRORS) as error:
                raise ValueError(str(error)) from error
    raise ValueError(f"the archive has no {MANIFEST}")


def _manifest_or_first_member(
    archive: IO[bytes], is_zip: bool, stack: ExitStack
) -> tuple[str, IO[bytes]]:
    """Return the base name and open file of an archive's manifest, or else of its first member."""
    members: list[_Member]
    if is_zip:
        files = stack.enter_context(zipfile.ZipFile(archive))
        members = _zip_members(files)
    else:
        tar = stack.enter_context(tarfile.TarFile(fileobj=archive))
        members = []
        for member in _tar_members(tar):
            members.append(member)
            if PurePosixPath(member.name).name == MANIFEST:
                break
    members = [entry for entry in members if not _is_desktop_metadata(entry.name)]
    if not members:
        raise ValueError("the archive is empty")
    found = next(
        (entry for entry in members if PurePosixPath(entry.name).name == MANIFEST), members[0]
    )
    return PurePosixPath(found.name).name, stack.enter_context(found.open())


def head_of(path: Path) -> bytes:
    """Return a file's first bytes, which identify its type. Raises OSError."""
    with path.open("rb") as file:
        return file.read(HEAD_BYTES)


def open_decompressed(path: Path) -> IO[bytes]:
    """Open a file for reading, decompressing it if needed. Raises OSError."""
    head = head_of(path)
    for magic, opener in DECOMPRESSORS.items():
        if head.startswith(magic):
            file: IO[bytes] = opener(path)
            return file
    return open_plain(path)


def open_plain(path: Path) -> BinaryIO:
    """Open a file for reading, without decompression."""
    return path.open("rb")


class _Member(NamedTuple):
    """A file in an archive or a folder."""

    name: str
    open: Callable[[], IO[bytes]]


def unpacked(path: Path, scratch: Path) -> Path:
    """Return the backup as a plain tar that starts with its manifest: either `path` itself or a new
    file in `scratch`. Raises BackupError, naming the file type if it is recognized."""
    if not path.exists():
        raise BackupError(f"the backup {path} does not exist")
    current = path
    for layer in range(LAYERS_MAX):
        try:
            unwrapped = _without_a_layer(path, current, scratch / f"layer-{layer}")
        except ENCRYPTED_ZIP_ERRORS as error:
            raise BackupError(
                f"the backup {path} cannot be unpacked: {error}; unpack it first"
            ) from error
        except ARCHIVE_ERRORS as error:
            if getattr(error, "filename", None) is not None or _is_system_error(error):
                raise BackupError(
                    f"the backup {path} cannot be unpacked into {scratch}: {error}"
                ) from error
            raise BackupError(f"{path} is damaged or cut off: {error}; copy it again") from error
        if current not in (path, unwrapped):
            current.unlink()
        if unwrapped == current:
            return current
        current = unwrapped
    raise BackupError(
        f"the file {path} is not a backup: it has more than {LAYERS_MAX} nested layers of "
        "compression or archives"
    )


def _is_system_error(error: BaseException) -> bool:
    return isinstance(error, OSError) and error.errno is not None


def _without_a_layer(origin: Path, path: Path, destination: Path) -> Path:
    """Remove one layer of packing, writing the result to `destination`. Return `path` if it has
    none."""
    if path.is_dir():
        members = [_Member(entry.name, partial(open_plain, entry)) for entry in path.iterdir()]
        return _repacked(origin, members, destination)
    head = head_of(path)
    if any(head.startswith(magic) for magic in DECOMPRESSORS):
        with open_decompressed(path) as file:
            return _copied(file, destination)
    if head.startswith(ZIP):
        with zipfile.ZipFile(path) as archive:
            return _repacked(origin, _zip_members(archive), destination)
    for magic, explanation in UNSUPPORTED_FORMATS.items():
        if head.startswith(magic):
            raise BackupError(f"{origin} {explanation}")
    if not head:
        raise BackupError(f"{origin} is not a backup: it is empty; copy it again")
    try:
        with tarfile.open(path, "r:") as tar:
            first = tar.next()
            if first is None or first.name == MANIFEST:
                return path
            return _repacked(origin, [*_tar_members(tar)], destination)
    except tarfile.ReadError as error:
        raise BackupError(f"{origin} is not a backup: {error}") from error


def _tar_members(tar: tarfile.TarFile) -> Iterator[_Member]:
    for info in tar:
        if info.isfile():
            yield _Member(info.name, partial(_part, tar, info))


def _zip_members(archive: zipfile.ZipFile) -> list[_Member]:
    names = [name for name in archive.namelist() if not name.endswith("/")]
    return [_Member(name, partial(archive.open, name)) for name in names]


def _part(tar: tarfile.TarFile, info: tarfile.TarInfo) -> IO[bytes]:
    file = tar.extractfile(info)
    assert file is not None
    return file


def _repacked(origin: Path, members: Iterable[_Member], into: Path) -> Path:
    """Rebuild a backup from its parts, or extract the only member of an archive."""
    files = {
        PurePosixPath(entry.name): entry
        for entry in members
        if not _is_desktop_metadata(entry.name)
    }
    manifests = [name for name in files if name.name == MANIFEST]
    if len(manifests) == 1:
        folder = manifests[0].parent
        with ExitStack() as opened_files:
            text = opened_files.enter_context(files[manifests[0]].open()).read()
            try:
                manifest = decode_manifest(text)
            except ValueError as error:
                raise BackupError(f"{origin} is not a backup: {error}") from error
            parts: dict[str, BinaryIO] = {}
            for name in manifest.parts:
                if folder / name not in files:
                    raise BackupError(
                        f"the backup {origin} has no {name}, although its {MANIFEST} lists that "
                        "part"
                    )
                file = opened_files.enter_context(files[folder / name].open())
                parts[name] = file  # type: ignore[assignment]
            with into.open("xb") as tar_file:
                tar_file.writelines(stream_tar(manifest, parts))
        return into
    if len(files) == 1:
        with next(iter(files.values())).open() as file:
            return _copied(file, into)
    sample_names = ", ".join(sorted(map(str, files))[:3]) or "nothing"
    raise BackupError(
        f"{origin} is not a backup, but has {len(files)} files in it ({sample_names}): unpack it, "
        "and give the backup that you want"
    )


def _is_desktop_metadata(name: str) -> bool:
    """Return whether this is a metadata file that macOS or Windows adds to archives."""
    path = PurePosixPath(name)
    return "__MACOSX" in path.parts or path.name.startswith(("._", ".DS_Store", "Thumbs.db"))


def _copied(file: IO[bytes], into: Path) -> Path:
    with into.open("xb") as copy:
        shutil.copyfileobj(file, copy, CHUNK_BYTES)
    return into
