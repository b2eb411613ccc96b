"""Outputs and payloads that are too large for the cluster lie in a store, and it has a reference:

    {"$stored": "s3://bucket/outputs/17-1-<32 hex digits>.json", "bytes": 6291456}

Whoever gets one sees the value itself. Payloads come from whoever may submit, so nothing is read
but what workers and clients have written below the own address, and nobody can guess the names
there. A file is never changed, and workers remove it once its jobs are forgotten: see
`worker.store_sweep`.
"""

from __future__ import annotations

import os
import re
import secrets
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from ..errors import NonRetryable, QuorateError, Unavailable
from ..wire.parsing.variables import bare
from .connection.blocking import call_blocking
from .files import NewFile, make_folder
from .payloads import decode_large
from .store_names import FILE, output_name, payload_name, used_name
from .uploads import is_address, without_credentials

T = TypeVar("T")

STORED_BYTES_MAX = 1 << 30  # of one output, and of all that a payload refers to
STORED = "$stored"
MARK = b'"$stored"'  # in every payload that has a reference
LOCAL = ("file", "local")
EXTRA = "it needs pip install 'quorate[stores]' and the package for such addresses"

_REFERENCE = re.compile(
    rb'\{\s*"\$stored"\s*:\s*("(?:[^"\\]|\\.)*")\s*,\s*"bytes"\s*:\s*([0-9]{1,12})\s*\}'
)
_FIELD = re.compile(rb'(?<!\\)"\$stored"\s*:')
_PATTERN = frozenset("*?[")
# Waiting does not help against these.
_LASTING = (
    FileNotFoundError,
    FileExistsError,
    NotADirectoryError,
    PermissionError,
    NotImplementedError,
    ImportError,
    ValueError,
)
# Nor against these of botocore, which need not be installed.
_LASTING_NAMES = {"NoCredentialsError", "PartialCredentialsError", "ProfileNotFound"}


class OutputMissing(NonRetryable):
    """The file of a large output is gone, or is not what was written."""

    code = "output_missing"


class OutputRefused(NonRetryable):
    """The reference leads to something that no worker has written for this one."""

    code = "output_refused"


class OutputElsewhere(QuorateError):
    """A large output is needed, and nobody has said where they are."""

    code = "large_outputs_unset"


class LargeOutputs:
    """Those of one address, as fsspec writes it; "" keeps and reads none. All but `load` blocks.

    `address`: default QUORATE_LARGE_OUTPUTS."""

    def __init__(self, address: str | None = None) -> None:
        if address is None:
            address = bare(os.environ.get("QUORATE_LARGE_OUTPUTS", ""))
        self.address = address
        self._shown = without_credentials(address).rstrip("/")  # references are read by many
        self._opened: tuple[Any, str] | None = None
        self._proven: tuple[Any, str] | None = None  # the last one that has worked
        self._opening = threading.Lock()

    async def load(self, output: Any, *, is_needed: bool = False) -> Any:
        """What a job has returned, with large outputs in place of references. Without an address it
        stays as it is, or, if it `is_needed`, OutputElsewhere says what to set."""
        if not (self.address or is_needed) or not _may_refer(output):
            return output
        return await call_blocking(lambda: self._loaded(output))

    def _loaded(self, value: Any) -> Any:
        if isinstance(value, list):
            return [self._loaded(inner) for inner in value]
        if not isinstance(value, dict):
            return value
        if STORED in value:
            return decode_large(msgspec.json.decode, self.fill(msgspec.json.encode(value)))
        return {name: self._loaded(inner) for name, inner in value.items()}

    def fill(self, text: bytes) -> bytes:
        """JSON text with large outputs in place of references; all else in it stays as it is.

        Raises OutputRefused, OutputMissing, OutputElsewhere, and Unavailable when the store gives
        no answer."""
        found = list(_REFERENCE.finditer(text))
        addresses = [*map(_address, found)]
        if not self.address:
            for address in addresses:
                if FILE.fullmatch(address.rpartition("/")[2]):
                    raise OutputElsewhere(
                        f"{address[:500]} is a large output: set QUORATE_LARGE_OUTPUTS to the "
                        "address that the worker had which wrote it"
                    )
            return text
        if len(found) != len(_FIELD.findall(text)):
            raise OutputRefused(
                f'an object with "{STORED}" has to be a reference as workers write it: '
                f'{{"{STORED}": ADDRESS, "bytes": NUMBER}}'
            )
        names = [self._name(address) for address in addresses]  # all, before any is read
        sizes = [int(each[2]) for each in found]
        if sum(sizes) > STORED_BYTES_MAX:
            told = f"large outputs of {sum(sizes)} bytes are too much at a time"
            raise OutputRefused(f"{told}: {STORED_BYTES_MAX} are allowed")
        outputs: dict[str, bytes] = {}
        for name, size in zip(names, sizes, strict=True):
            if name not in outputs:
                outputs[name] = self._read(name)
            if (found_bytes := len(outputs[name])) != size:
                told = f"{self._shown}/{name} has {found_bytes} bytes, and not the {size}"
                raise OutputMissing(f"{told} that its reference names")
        parts, at = list[bytes](), 0
        for each, name in zip(found, names, strict=True):
            parts += text[at : each.start()], outputs[name]
            at = each.end()
        return b"".join([*parts, text[at:]])

    def _name(self, address: str) -> str:
        folder, _, name = address.rpartition("/")
        if folder != self._shown or not FILE.fullmatch(name):
            raise OutputRefused(
                f"{address[:200]} is not read: only what workers have written to {self._shown} is"
            )
        return name

    def _read(self, name: str) -> bytes:
        where = f"{self._shown}/{name}"
        try:
            return self._ask(lambda files, root: bytes(files.cat_file(f"{root}/{name}")))
        except FileNotFoundError:
            wrote = name.partition("-")[0]
            if wrote == "0":
                told = f"the large payload {where} is gone: submit it again"
                raise OutputMissing(told) from None
            told = f"the large output {where} is gone: job {wrote}, which returned it"
            raise OutputMissing(f"{told}, has to run again") from None
        except Exception as error:  # of whatever library stands behind the address
            raise _trouble(f"the large output {where} cannot be read", error) from error

    def put(self, job_id: int, attempt: int, output: bytes, mark: str = "") -> bytes:
        """Durable when it returns the reference. `mark`: see `StoreView`. Raises Unavailable, and
        QuorateError for what does not pass."""
        return self._put(output_name(job_id, attempt, mark), output)

    def put_payload(self, now: int, payload: bytes, mark: str = "") -> bytes:
        """The same for (a part of) a payload whose job does not exist yet. `now`: by the clock of
        the cluster, in seconds."""
        return self._put(payload_name(now, mark), payload)

    def _put(self, name: str, content: bytes) -> bytes:
        self._write(name, content)
        return msgspec.json.encode({STORED: f"{self._shown}/{name}", "bytes": len(content)})

    def mark_used(self, job_id: int, text: bytes) -> None:
        """Notes that the job refers to the files that this JSON text refers to, so that they stay
        for as long as it does. Where that fails the cluster is asked later."""
        for file_id in files_in(text):
            with suppress(QuorateError):
                self._write(used_name(job_id, file_id), b"")

    def _write(self, name: str, content: bytes) -> None:
        try:
            self._ask(lambda files, root: _write_whole(files, root, name, content))
        except Exception as error:  # as above
            raise _trouble(f"large outputs cannot be written to {self._shown}", error) from error

    def require_known(self) -> None:
        """Raises ValueError for an address that no installed library can write to."""
        scheme, _, rest = self.address.partition("://")
        if not self.address:
            return
        if not is_address(self.address) or (scheme in LOCAL and not rest.startswith("/")):
            raise ValueError(
                f"large outputs need an address such as s3://bucket/outputs or "
                f"file:///shared/outputs, not {self._shown!r}"
            )
        try:
            import fsspec

            if scheme in ("http", "https"):
                raise ValueError("nothing can be written there")
            fsspec.get_filesystem_class(scheme)
        except (ImportError, ValueError) as error:
            raise ValueError(
                f"large outputs cannot go to {self._shown} ({error}): {EXTRA}"
            ) from error

    def require_writable(self) -> None:
        """Writes a little and removes it. Raises as `put`."""
        name = f"probe-{secrets.token_hex(16)}"
        self._write(name, b"")
        with suppress(Exception):  # whoever may write need not be allowed to remove
            self._ask(lambda files, root: files.rm_file(f"{root}/{name}"))

    def names(self) -> Iterator[str]:
        """Of all files, as they come. Raises Unavailable and QuorateError."""
        try:
            yield from self._ask(_names_in)
        except FileNotFoundError:  # nothing was written so far
            return
        except Exception as error:  # as above
            raise _trouble(f"what lies in {self._shown} cannot be told", error) from error

    def remove(self, names: Sequence[str]) -> int:
        """How many of them are gone now. Raises as `names` when none could be removed."""
        with suppress(Exception):  # then each for itself
            self._ask(lambda files, root: _remove_all(files, root, names))
            return len(names)
        removed, trouble = 0, None
        for name in names:
            try:
                self._ask(partial(_remove, name=name))
            except FileNotFoundError:  # it is gone all the same
                removed += 1
            except Exception as error:  # as above
                trouble = error
            else:
                removed += 1
        if trouble is not None and not removed:
            raise _trouble(f"nothing can be removed from {self._shown}", trouble) from trouble
        return removed

    def _ask(self, work: Callable[[Any, str], T]) -> T:
        """`work` with the file system and the folder in it. A connection that was kept may have
        broken since: then it is done once more with a new one."""
        kept, is_broken = self._opened, False
        if kept is not None and kept is self._proven:
            try:
                return work(*kept)
            except Exception:
                is_broken = True
        # A new one and its first call take half a second of CPU: many threads share both.
        with self._opening:
            works = kept is not None and kept is self._proven and not is_broken  # by now
            if is_first := self._opened is kept and not works:
                import fsspec

                files, root = fsspec.url_to_fs(self.address, skip_instance_cache=True)
                self._opened = files, root.rstrip("/")
            opened = self._opened
            assert opened is not None
            if is_first:
                found = work(*opened)
                self._proven = opened
                return found
        found = work(*opened)
        if opened is self._opened:  # and not one that was replaced meanwhile
            self._proven = opened
        return found


def files_in(text: bytes) -> list[str]:
    """The digits in the names of all files that it refers to."""
    found = (
        FILE.fullmatch(_address(each).rpartition("/")[2]) for each in _REFERENCE.finditer(text)
    )
    return [name[3] for name in found if name is not None]


def _address(reference: re.Match[bytes]) -> str:
    address: str = msgspec.json.decode(reference[1])
    return address


def _names_in(files: Any, root: str) -> Iterable[str]:
    """There may be a million: where that is possible they come in pages. Other stores tell all, and
    remember it, which would be wrong the next time."""
    from fsspec.implementations.local import LocalFileSystem

    if isinstance(files, LocalFileSystem):
        return (each.name for each in os.scandir(root))
    if hasattr(files, "call_s3"):
        return _names_in_bucket(files, root)
    files.invalidate_cache(root)
    paths = files.ls(root, detail=False)
    files.invalidate_cache(root)
    return [path.rpartition("/")[2] for path in paths]


def _names_in_bucket(files: Any, root: str) -> Iterator[str]:
    bucket, key, _ = files.split_path(root)
    folder = f"{key}/" if key else ""
    asked = {"Bucket": bucket, "Prefix": folder, "Delimiter": "/"}
    while True:
        page = files.call_s3("list_objects_v2", **asked)
        yield from (each["Key"].removeprefix(folder) for each in page.get("Contents", ()))
        if not page.get("IsTruncated"):
            return
        asked["ContinuationToken"] = page["NextContinuationToken"]


def _remove(files: Any, root: str, name: str) -> None:
    files.rm_file(f"{root}/{name}")


def _remove_all(files: Any, root: str, names: Sequence[str]) -> None:
    """Many stores take a thousand at a time."""
    if not _PATTERN.isdisjoint(root):
        raise NotImplementedError("it would be taken for a pattern")
    files.rm([f"{root}/{name}" for name in names])


def _may_refer(output: Any) -> bool:
    """Whether a reference may be in it. Encoding it is the fastest way to look everywhere."""
    if not isinstance(output, dict | list):
        return False
    try:
        return MARK in msgspec.json.encode(output)
    except (ValueError, OverflowError):  # half a character, or a number of any length
        return True


def _write_whole(files: Any, root: str, name: str, content: bytes) -> None:
    """Where files grow they have another name until they are whole. Buckets are never made."""
    from fsspec.implementations.local import LocalFileSystem

    path = f"{root}/{name}"
    if isinstance(files, LocalFileSystem):
        make_folder(Path(root))
        with NewFile(Path(path)) as new:
            new.file.write(content)
            new.publish()
    elif path.startswith("/"):
        files.makedirs(root, exist_ok=True)
        files.pipe_file(f"{path}.part", content)
        files.mv(f"{path}.part", path)
    else:
        files.pipe_file(path, content)


def _trouble(what: str, error: Exception) -> QuorateError:
    """In words, not as the error's `repr`: some have a request's headers in them."""
    lasts = isinstance(error, _LASTING) or type(error).__name__ in _LASTING_NAMES
    kind = QuorateError if lasts else Unavailable
    cure = f": {EXTRA}" if isinstance(error, ImportError) else ""
    return kind(f"{what}: {without_credentials(str(error)) or type(error).__name__}{cure}")
