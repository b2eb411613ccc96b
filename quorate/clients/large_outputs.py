"""Stores outputs and payloads that are too large for the cluster in an external store.

The cluster holds only a reference (claim check), which readers replace with the value:

    {"$stored": "s3://bucket/outputs/17-1-<32 hex digits>.json", "bytes": 6291456}

The file of an encrypted tenant is ciphertext, and its reference is wrapped with the key. A reader
that knows only the inner form refuses that, and scans for referenced files find the inner form:

    {"$stored": {"$stored": "s3://...", "bytes": 6291472}, "key": "<64 hex digits>"}

References in payloads are untrusted. So only files with unguessable Quorate names are read, and
only under the configured URL. Files are immutable. `worker.large_file_garbage_collection` deletes a
file once the cluster has forgotten its jobs.
"""

import os
import re
import secrets
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from ..errors import NonRetryable, QuorateError, Unavailable
from ..system.file_stores.timed_file_system import (
    LISTING_BYTES,
    StoreTimeoutError,
    close_file_system,
    deadline_seconds,
    file_system_class,
    kept_open,
    open_file_system,
    sized,
)
from ..utils.atomic_files import AtomicFile, make_synced_folder, share_with_group
from ..wire.large_value_store import Versioning
from ..wire.parsing.env_value_cleanup import strip_quotes
from . import large_value_encryption
from .connection.sync_async_bridge import call_blocking
from .payloads import decode_large
from .upload_file_to_url import is_url, strip_credentials

STORED_BYTES_MAX = 1 << 30  # The limit for one output, and for all references of one payload.
STORED = "$stored"
MARK = b'"$stored"'  # in every payload that has a reference
LOCAL = ("file", "local")
EXTRA = (
    "run pip install 'quorate-scheduler[stores]' and install the fsspec package for this URL scheme"
)

_REFERENCE = re.compile(
    rb'(?P<wrapper>\{\s*"\$stored"\s*:\s*)?'
    rb'\{\s*"\$stored"\s*:\s*(?P<address>"(?:[^"\\]|\\.)*")\s*,'
    rb'\s*"bytes"\s*:\s*(?P<size>[0-9]{1,12})\s*\}'
    rb'(?(wrapper)\s*,\s*"key"\s*:\s*"(?P<key>[0-9a-f]{64})"\s*\})'
)
_FIELD = re.compile(rb'(?<!\\)"\$stored"\s*:')
S3_DELETIONS_MAX = 1_000  # in one request
# Errors that a retry does not fix.
_PERMANENT_ERRORS = (
    FileNotFoundError,
    FileExistsError,
    NotADirectoryError,
    PermissionError,
    NotImplementedError,
    ImportError,
    ValueError,
)
# Permanent errors of botocore, by name because botocore is optional.
_PERMANENT_ERROR_NAMES = {"NoCredentialsError", "PartialCredentialsError", "ProfileNotFound"}


class OutputMissing(NonRetryable):
    """The file of a large output is missing, or has a different size than its reference says."""

    code = "output_missing"


class OutputRefused(NonRetryable):
    """A reference is malformed, too large, or points outside the configured store."""

    code = "output_refused"


class OutputElsewhere(QuorateError):
    """A large output must be read, but QUORATE_LARGE_OUTPUTS is not set."""

    code = "large_outputs_unset"


class LargeOutputStore:
    """The store for large outputs at one fsspec URL. All methods except `load` block.

    `address` defaults to QUORATE_LARGE_OUTPUTS. An empty address disables the store.
    """

    def __init__(self, address: str | None = None) -> None:
        if address is None:
            address = strip_quotes(os.environ.get("QUORATE_LARGE_OUTPUTS", ""))
        self.address = address
        # References must not reveal credentials.
        self.public_address = strip_credentials(address).rstrip("/")
        self._connection: tuple[Any, str] | None = None
        self._verified_connection: tuple[Any, str] | None = None  # the last one that has worked
        self._timeouts = 0  # of the calls that have tested a new connection
        self._opening: dict[int, threading.Lock] = {}  # By process id: a fork may copy a held lock.

    async def load(self, output: Any, *, is_needed: bool = False) -> Any:
        """Returns a job's output with each reference replaced by the stored value. If no store is
        configured, returns the output unchanged, or raises OutputElsewhere if `is_needed`."""
        if not (self.address or is_needed) or not _may_have_reference(output):
            return output
        return await call_blocking(lambda: self._resolve_references(output))

    def _resolve_references(self, value: Any) -> Any:
        if isinstance(value, list):
            return [self._resolve_references(inner) for inner in value]
        if not isinstance(value, dict):
            return value
        if STORED in value:
            return decode_large(msgspec.json.decode, self.fill(msgspec.json.encode(value)))
        return {name: self._resolve_references(inner) for name, inner in value.items()}

    def fill(self, text: bytes) -> bytes:
        """Replaces each reference in JSON text with the stored value.

        Raises OutputRefused, OutputMissing, OutputElsewhere, EncryptionUnavailable, or Unavailable
        if the store does not respond.
        """
        references = list(_REFERENCE.finditer(text))
        addresses = [*map(_address, references)]
        if not self.address:
            for address in addresses:
                if FILE_NAME.fullmatch(address.rpartition("/")[2]):
                    raise OutputElsewhere(
                        f"{address[:500]} is a large output: set QUORATE_LARGE_OUTPUTS to "
                        "the same address as on the worker that wrote it"
                    )
            return text
        if sum(2 if each["key"] else 1 for each in references) != len(_FIELD.findall(text)):
            raise OutputRefused(
                f'the JSON field "{STORED}" is reserved for references to large outputs, which '
                f'have the form {{"{STORED}": ADDRESS, "bytes": NUMBER}}. If the field is your '
                "own data, rename it"
            )
        names = [
            self._validated_file_name(address) for address in addresses
        ]  # Validate all before reading any.
        sizes = [int(reference["size"]) for reference in references]
        if sum(sizes) > STORED_BYTES_MAX:
            raise OutputRefused(
                f"this value refers to large outputs of {sum(sizes)} bytes in total, but at most "
                f"{STORED_BYTES_MAX} bytes can be loaded at once: divide them among several jobs"
            )
        outputs: dict[str, bytes] = {}
        for name, size in zip(names, sizes, strict=True):
            if name not in outputs:
                outputs[name] = self._read(name, size)
            if (actual_bytes := len(outputs[name])) != size:
                raise OutputMissing(
                    f"the large output is damaged: {self.public_address}/{name} has "
                    f"{actual_bytes} bytes, "
                    f"and not the {size} that its reference names"
                )
        parts, offset = list[bytes](), 0
        for reference, name in zip(references, names, strict=True):
            parts += text[offset : reference.start()], _plaintext(reference, outputs[name])
            offset = reference.end()
        return b"".join([*parts, text[offset:]])

    def _validated_file_name(self, address: str) -> str:
        folder, _, name = address.rpartition("/")
        if folder != self.public_address or not FILE_NAME.fullmatch(name):
            raise OutputRefused(
                f"the reference to the large output {address[:200]} is refused: references may "
                "only point to files that workers have written to the configured store, "
                f"{self.public_address}"
            )
        return name

    def _read(self, name: str, size: int) -> bytes:
        url = f"{self.public_address}/{name}"
        try:
            return self._with_file_system(
                lambda file_system, root: bytes(
                    sized(file_system, "cat_file", size)(f"{root}/{name}")
                )
            )
        except FileNotFoundError:
            writer_job_id = name.partition("-")[0]
            if writer_job_id == "0":
                message = f"the large payload {url} is gone: submit it again"
                raise OutputMissing(message) from None
            raise OutputMissing(
                f"the large output {url} is gone: job {writer_job_id}, which returned it, has to "
                "run again"
            ) from None
        except Exception as error:  # Each storage library has its own exceptions.
            raise _store_error(f"the large output {url} cannot be read", error) from error

    def put(
        self, job_id: int, attempt: int, output: bytes, mark: str = "", *, encrypt: bool = False
    ) -> bytes:
        """Stores an output durably and returns its reference. `mark` identifies the cluster in the
        file's name. Raises Unavailable for a temporary failure and QuorateError for a permanent
        one."""
        return self._put(output_name(job_id, attempt, mark), output, encrypt)

    def put_payload(
        self, now: int, payload: bytes, mark: str = "", *, encrypt: bool = False
    ) -> bytes:
        """Stores a payload, or one field of it, before its job exists, and returns the reference.
        `now` is the cluster's time in seconds."""
        return self._put(payload_name(now, mark), payload, encrypt)

    def _put(self, name: str, content: bytes, encrypt: bool) -> bytes:
        key, content = large_value_encryption.encrypt(content) if encrypt else ("", content)
        self._write(name, content)
        reference = {STORED: f"{self.public_address}/{name}", "bytes": len(content)}
        return msgspec.json.encode({STORED: reference, "key": key} if key else reference)

    def mark_used(self, job_id: int, text: bytes) -> None:
        """Writes a marker file for each stored file that `text` references, so that garbage
        collection keeps the file as long as the job exists. Failures are ignored, because garbage
        collection also asks the cluster."""
        for file_id in files_in(text):
            try:
                self._write(used_name(job_id, file_id), b"")
            except QuorateError as error:
                if isinstance(error.__cause__, StoreTimeoutError):
                    return

    def _write(self, name: str, content: bytes) -> None:
        try:
            self._with_file_system(
                lambda file_system, root: _write_atomically(file_system, root, name, content)
            )
        except Exception as error:
            raise _store_error(
                f"large outputs cannot be written to {self.public_address}", error
            ) from error

    def require_known(self) -> None:
        """Raises ValueError if the address is invalid or no installed library supports it."""
        scheme, _, rest = self.address.partition("://")
        if not self.address:
            return
        if not is_url(self.address) or (scheme in LOCAL and not rest.startswith("/")):
            raise ValueError(
                f"large outputs need an address such as s3://bucket/outputs or "
                f"file:///shared/outputs, not {self.public_address!r}"
            )
        if scheme in ("http", "https"):
            raise ValueError(
                "large outputs cannot be stored at an HTTP address, which is read-only: use an "
                "address such as s3://bucket/outputs"
            )
        try:
            file_system_class(scheme)
        except (ImportError, ValueError) as error:
            raise ValueError(
                f"large outputs cannot be stored in {self.public_address} ({error}): {EXTRA}"
            ) from error

    def require_writable(self) -> None:
        """Tests the store by writing and deleting an empty file. Raises as `put` does."""
        name = f"probe-{secrets.token_hex(16)}"
        self._write(name, b"")
        with suppress(Exception):  # Permission to delete is optional.
            self._with_file_system(lambda file_system, root: file_system.rm_file(f"{root}/{name}"))

    def names(self, *, must_exist: bool = False) -> Iterator[str]:
        """Yields the names of all files in the store. A missing folder or bucket counts as empty,
        unless it `must_exist`. Raises Unavailable or QuorateError."""
        try:
            yield from self._with_file_system(_names_in)
        except Exception as error:
            if isinstance(error, FileNotFoundError) and not must_exist:
                return
            raise _store_error(
                f"the large outputs in {self.public_address} cannot be listed", error
            ) from error

    def remove(self, names: Sequence[str]) -> int:
        """Deletes files and returns how many are gone. Raises if none could be deleted, or if the
        store does not answer."""
        try:
            errors = self._with_file_system(partial(_remove_all, names=names))
            if errors and len(errors) == len(names):
                raise errors[-1]
        except Exception as error:
            raise _store_error(
                "the store of large outputs cannot be cleaned up: nothing can be removed from "
                f"{self.public_address}",
                error,
            ) from error
        return len(names) - len(errors)

    def versioning(self) -> Versioning:
        """Returns whether the store keeps old versions of deleted files."""
        try:
            return self._with_file_system(_versioning)
        except Exception:  # The permission to ask is optional.
            return "unknown"

    def _close(self) -> None:
        """Closes the connection once the running calls have ended. A later call opens a new one."""
        connection = self._connection
        self._connection = None
        self._verified_connection = None
        if connection is not None:
            close_file_system(connection[0])

    def _with_file_system[T](self, work: Callable[[Any, str], T]) -> T:
        """Calls `work(file_system, root)`. If it fails on a cached connection, retries once with a
        new connection, unless it has missed its deadline."""
        try:
            return self._with_connection(work)
        except StoreTimeoutError:
            self._verified_connection = None
            raise

    def _with_connection[T](self, work: Callable[[Any, str], T]) -> T:
        cached, is_broken = self._connection, False
        if cached is not None and cached is self._verified_connection:
            try:
                return _call(work, cached)
            except StoreTimeoutError:
                raise
            except Exception:
                # Each store's library has its own errors for a stale connection. Any other error
                # recurs on the new connection, and is raised there.
                is_broken = True
        # Connecting and the first call take half a second of CPU, so only one thread does them.
        with self._turn_to_connect():
            # Another thread may have tested it.
            is_verified = (
                cached is not None and cached is self._verified_connection and not is_broken
            )
            connection = self._connection
            if is_first := connection is None or (connection is cached and not is_verified):
                self._close()
                file_system, root = open_file_system(self.address)
                connection = self._connection = file_system, root.rstrip("/")
            assert connection is not None
            if is_first:
                result = _call(work, connection)
                self._verified_connection = connection
                return result
        result = _call(work, connection)
        if connection is self._connection:  # and not one that was replaced meanwhile
            self._verified_connection = connection
        return result

    @contextmanager
    def _turn_to_connect(self) -> Iterator[None]:
        """Threads that have waited for a call share its timeout, or their waits would add up."""
        timeouts = self._timeouts
        with self._opening.setdefault(os.getpid(), threading.Lock()):
            if self._timeouts != timeouts:
                raise StoreTimeoutError(deadline_seconds())
            try:
                yield
            except StoreTimeoutError:
                self._timeouts += 1
                raise


def _call[T](work: Callable[[Any, str], T], connection: tuple[Any, str]) -> T:
    with kept_open(connection[0]):
        return work(*connection)


def files_in(text: bytes) -> list[str]:
    """Returns the ids of all files that the JSON text references."""
    matches = (
        FILE_NAME.fullmatch(_address(each).rpartition("/")[2]) for each in _REFERENCE.finditer(text)
    )
    return [match[3] for match in matches if match is not None]


def _address(reference: re.Match[bytes]) -> str:
    address: str = msgspec.json.decode(reference["address"])
    return address


def _plaintext(reference: re.Match[bytes], content: bytes) -> bytes:
    if not reference["key"]:
        return content
    plaintext = large_value_encryption.decrypt(reference["key"].decode(), content)
    if plaintext is None:
        raise OutputMissing(
            f"the large output is damaged: {_address(reference)} cannot be decrypted with the key "
            "in its reference"
        )
    return plaintext


def _names_in(file_system: Any, root: str) -> Iterable[str]:
    """Lists the file names in the store. Local folders and S3 are listed lazily, because there may
    be a million files. For other stores, fsspec's listing cache is cleared, as it would go
    stale."""
    from fsspec.implementations.local import LocalFileSystem

    if isinstance(file_system, LocalFileSystem):
        return (each.name for each in os.scandir(root))
    if hasattr(file_system, "call_s3"):
        return _names_in_bucket(file_system, root)
    file_system.invalidate_cache(root)
    try:
        paths = sized(file_system, "ls", LISTING_BYTES)(root, detail=False)
    except FileNotFoundError:
        if root.startswith("/"):
            raise
        paths = []  # In a bucket, a folder ends with its last file.
    file_system.invalidate_cache(root)
    return [path.rpartition("/")[2] for path in paths]


def _names_in_bucket(file_system: Any, root: str) -> Iterator[str]:
    bucket, key, _ = file_system.split_path(root)
    folder = f"{key}/" if key else ""
    params = {"Bucket": bucket, "Prefix": folder, "Delimiter": "/"}
    with kept_open(file_system):
        while True:
            page = file_system.call_s3("list_objects_v2", **params)
            yield from (each["Key"].removeprefix(folder) for each in page.get("Contents", ()))
            if not page.get("IsTruncated"):
                return
            params["ContinuationToken"] = page["NextContinuationToken"]


def _remove_all(file_system: Any, root: str, names: Sequence[str]) -> list[Exception]:
    """Deletes files, and returns the error of each file that the store has refused to delete.
    fsspec's `rm` is of no use, because s3fs drops the errors of single files."""
    errors = []
    for start in range(0, len(names), S3_DELETIONS_MAX):
        paths = [f"{root}/{name}" for name in names[start : start + S3_DELETIONS_MAX]]
        for path in _remove_in_bulk(file_system, paths):
            try:
                file_system.rm_file(path)
            except FileNotFoundError:
                continue
            except Exception as error:
                if _is_connection_error(error):
                    raise
                errors.append(error)
    return errors


def _is_connection_error(error: Exception) -> bool:
    """Returns whether an error concerns the whole store. The errors of one file are OSErrors."""
    return isinstance(error, TimeoutError | ConnectionError) or not isinstance(error, OSError)


def _remove_in_bulk(file_system: Any, paths: list[str]) -> list[str]:
    """Deletes S3 objects with one request. Returns the paths whose deletion is not confirmed."""
    if not hasattr(file_system, "call_s3"):
        return paths
    bucket = paths[0].partition("/")[0]
    by_key = {path.partition("/")[2]: path for path in paths}
    request = {"Objects": [{"Key": key} for key in by_key]}
    try:
        answer = file_system.call_s3("delete_objects", Bucket=bucket, Delete=request)
    except StoreTimeoutError:
        raise
    except Exception:  # Some stores lack this request.
        return paths
    deleted = {each["Key"] for each in answer.get("Deleted", ())}
    return [path for key, path in by_key.items() if key not in deleted]


def _versioning(file_system: Any, root: str) -> Versioning:
    if not hasattr(file_system, "call_s3"):
        has_plain_files = "file" in file_system.protocol or "sftp" in file_system.protocol
        return "off" if has_plain_files else "unknown"
    try:
        answer = file_system.call_s3("get_bucket_versioning", Bucket=root.partition("/")[0])
    except PermissionError:
        return "unknown"
    return "on" if answer.get("Status") else "off"  # A suspended bucket keeps its old versions.


def _may_have_reference(output: Any) -> bool:
    """Returns whether `output` may contain a reference. Encoding is the fastest way to search."""
    if not isinstance(output, dict | list):
        return False
    try:
        return MARK in msgspec.json.encode(output)
    except ValueError, OverflowError:  # A lone surrogate, or a huge integer.
        return True


def _write_atomically(file_system: Any, root: str, name: str, content: bytes) -> None:
    """Writes a file atomically, through a temporary name on file systems. Creates no buckets."""
    from fsspec.implementations.local import LocalFileSystem

    path = f"{root}/{name}"
    if isinstance(file_system, LocalFileSystem):
        make_synced_folder(Path(root), shares=True)
        with AtomicFile(Path(path)) as new_file:
            share_with_group(new_file.part)
            new_file.file.write(content)
            new_file.publish()
    elif path.startswith("/"):
        file_system.makedirs(root, exist_ok=True)
        sized(file_system, "pipe_file", len(content))(f"{path}.part", content)
        file_system.mv(f"{path}.part", path)
    else:
        sized(file_system, "pipe_file", len(content))(path, content)


def _store_error(what: str, error: Exception) -> QuorateError:
    """Wraps a storage error as permanent or temporary. Avoids `repr`, which can reveal headers."""
    is_permanent = (
        isinstance(error, _PERMANENT_ERRORS) or type(error).__name__ in _PERMANENT_ERROR_NAMES
    )
    error_class = QuorateError if is_permanent else Unavailable
    hint = f": {EXTRA}" if isinstance(error, ImportError) else ""
    return error_class(f"{what}: {strip_credentials(str(error)) or type(error).__name__}{hint}")


# -- large value file names ------------------------------------------------------------------------
# The file names in the store for large payloads and outputs:
#
#     17-2-<32 hex digits>.json           the output of attempt 2 of job 17
#     0-1767225600-<32 hex digits>.json   a payload, written at that time before its job existed
#     17-0-<32 hex digits>.used           an empty marker: job 17 refers to the file with this id
#
# The id starts with a mark of its owner (see `StoreView`), and the rest is random. Earlier releases
# used fully random ids, and can read these names too.

ID_DIGITS = 32
FILE_NAME = re.compile(r"([0-9]{1,18})-([0-9]{1,18})-([0-9a-f]{32})\.json")
_ANY_FILE_NAME = re.compile(r"([0-9]{1,18})-([0-9]{1,18})-([0-9a-f]{32})\.(json|json\.part|used)")


class StoredName(NamedTuple):
    """A parsed file name. `job` is the job that wrote or uses the file, or 0 for a payload.
    `written` is the cluster time in seconds at which a payload was stored."""

    file_id: str
    job: int
    written: int
    is_mark: bool


def new_id(mark: str = "") -> str:
    return mark + secrets.token_hex(ID_DIGITS // 2)[len(mark) :]


def output_name(job_id: int, attempt: int, mark: str) -> str:
    return f"{job_id}-{attempt}-{new_id(mark)}.json"


def payload_name(now: int, mark: str) -> str:
    return f"0-{now}-{new_id(mark)}.json"


def used_name(job_id: int, file_id: str) -> str:
    return f"{job_id}-0-{file_id}.used"


def parse_file_name(name: str) -> StoredName | None:
    """Parses a file name, including that of a partial file. Returns None for an unrelated file."""
    match = _ANY_FILE_NAME.fullmatch(name)
    if match is None:
        return None
    job, attempt_or_time, file_id, kind = int(match[1]), int(match[2]), match[3], match[4]
    return StoredName(file_id, job, 0 if job else attempt_or_time, kind == "used")
