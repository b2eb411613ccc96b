"""Finds the files that a pattern matches, by one rule for loads and sensors, disks and stores.

The `glob` functions of Python and fsspec skip folders that they cannot read, and disagree about
hidden names and links. This matcher lists only the folders in which a wildcard has to match.

A file that has exactly the pattern's name is the only match. A folder that cannot be read raises
OSError. `**` skips a link that leads back to one of its parent folders, and wildcards skip broken
links. `[!_]*` matches exactly one level, so skipping underscore folders in `**/*.csv` takes both
`*.csv` and `[!_]*/**/*.csv`.
"""

import errno
import glob
import os
import re
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from fnmatch import fnmatchcase
from html.parser import HTMLParser
from pathlib import Path
from typing import Any, Literal, NamedTuple
from urllib.parse import unquote, urljoin, urlsplit

from ..errors import NonRetryable
from ..extend import strip_credentials
from ..system.file_stores.timed_file_system import LISTING_BYTES, sized
from ..wire.parsing.url_credential_masking import mask_url_credentials, strip_password

WILDCARD = re.compile(r"[*?[]")
UNFINISHED_OUTPUT = "_temporary"  # the folder in which Spark and Hadoop write before they commit
RECOVERED_FILES = "lost+found"  # the folder at the top of a volume that only root can read
# Matches `folder/?.csv`, but neither `a.csv?1` nor `download?file=a.csv`.
_QUERY_AS_WILDCARD = re.compile(r"[^?]*/[^/.?]*\?[^=/]*(/.*)?\.[A-Za-z]{2,7}")
_SERVER = re.compile(r"https?://[^/]*/?")
_PERCENT_ENCODED = re.compile(r"(%[0-9A-Fa-f]{2})+")

Kind = Literal["file", "folder", "link", "missing"]


class AmbiguousPattern(NonRetryable):
    """A pattern may match something other than the user's data, such as a tool's own files."""


class Match(NamedTuple):
    path: str  # for the file system
    address: str  # for the user, without a password or a signature
    is_folder: bool = False  # known only if the pattern has a wildcard


class _Disk:
    """Reads local folders. The path of a folder is empty or ends with a slash."""

    def split(self, pattern: str) -> tuple[str, str, str]:
        """Returns the server, the path and the query."""
        return "", pattern, ""

    def exists(self, path: str) -> bool:
        return os.path.exists(path)  # noqa: PTH110 - Path's may raise, and drops a final slash

    def is_file(self, path: str) -> bool:
        return os.path.isfile(path)  # noqa: PTH113 - Path's may raise

    def entries(self, folder: str, prefix: str) -> dict[str, Kind]:
        """Lists at least the names that start with `prefix`."""
        with os.scandir(folder or ".") as entries:
            return {entry.name: _kind_of_entry(entry) for entry in entries}

    def kind(self, path: str) -> Kind:
        """Follows links. Raises FileNotFoundError."""
        return "folder" if stat.S_ISDIR(Path(path).stat().st_mode) else "file"

    def real_path(self, path: str) -> str:
        return os.path.realpath(path)

    def is_match(self, name: str, part: str) -> bool:
        if name.startswith(".") and not part.startswith("."):
            return False
        if name == RECOVERED_FILES:
            return False
        if name == UNFINISHED_OUTPUT and not part.startswith("_"):
            return False
        return fnmatchcase(name, part)


def _kind_of_entry(entry: os.DirEntry[str]) -> Kind:
    if entry.is_symlink():
        return "link"
    return "folder" if entry.is_dir() else "file"


class _Store(_Disk):
    """Reads folders through fsspec."""

    def __init__(self, file_system: Any) -> None:
        self._files = file_system

    def exists(self, path: str) -> bool:
        return bool(self._files.exists(path))

    def is_file(self, path: str) -> bool:
        return bool(self._files.isfile(path))

    def _listing(self, folder: str, prefix: str) -> Any:
        return sized(self._files, "ls", LISTING_BYTES)(folder, detail=True)

    def entries(self, folder: str, prefix: str) -> dict[str, Kind]:
        return {
            info["name"].rstrip("/").rpartition("/")[2]: _kind_of_info(info)
            for info in self._listing(folder, prefix)
            # An object store also lists the folder's own marker, or a file of the folder's name.
            if info["name"].strip("/") != folder.strip("/")
        }

    def kind(self, path: str) -> Kind:
        return _kind_of_info(self._files.info(path))

    def real_path(self, path: str) -> str:
        if "sftp" not in self._files.protocol:
            return path
        return str(sized(self._files, "ftp.normalize", 0)(path))


class _S3(_Store):
    def _listing(self, folder: str, prefix: str) -> Any:
        if prefix:
            find = sized(self._files, "find", LISTING_BYTES)
            with suppress(ValueError):  # An older s3fs refuses `prefix` together with `maxdepth`.
                return find(folder, prefix=prefix, maxdepth=1, withdirs=True, detail=True).values()
        return super()._listing(folder, prefix)

    def kind(self, path: str) -> Kind:
        """S3 denies a key for one prefix any answer about a missing object, except a listing."""
        folder, _, name = path.rstrip("/").rpartition("/")
        return self.entries(f"{folder}/", name).get(name, "missing")


def _kind_of_info(info: dict[str, Any]) -> Kind:
    if info["type"] == "link":
        return "link"
    return "folder" if info["type"] == "directory" or info["name"].endswith("/") else "file"


class _Links(HTMLParser):
    def __init__(self, page: bytes) -> None:
        super().__init__()
        self.targets: list[str] = []
        self.feed(page.decode(errors="replace"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag == "a":
            self.targets.append(dict(attrs).get("href") or "")


class _Site(_Store):
    """Reads the index pages of an HTTP server. Names stay percent-encoded. fsspec's own listing
    includes links to parent folders, and omits names that start with `http`."""

    def __init__(self, file_system: Any, pattern: str) -> None:
        super().__init__(file_system)
        if _QUERY_AS_WILDCARD.fullmatch(pattern):
            raise AmbiguousPattern(
                f"The `?` after {strip_credentials(pattern.partition('?')[0])} is not a wildcard, "
                "because it starts the query of an HTTP URL. Write `*` instead."
            )
        _, _, self._query = self.split(pattern)

    def split(self, pattern: str) -> tuple[str, str, str]:
        url, mark, query = pattern.partition("?")
        server = _SERVER.match(url)
        start = server.end() if server else 0
        return url[:start], url[start:], mark + query

    def is_file(self, path: str) -> bool:
        # Some servers answer every URL, so a pattern would seem to be a file.
        return "*" not in self.split(path)[1] and super().is_file(path)

    def entries(self, folder: str, prefix: str) -> dict[str, Kind]:
        page = sized(self._files, "cat_file", LISTING_BYTES)(folder + self._query)
        base = urlsplit(folder)
        entries: dict[str, Kind] = {}
        for target in _Links(page).targets:
            link = urlsplit(urljoin(folder, target))
            parent, _, name = link.path.removesuffix("/").rpartition("/")
            if link.hostname != base.hostname or unquote(f"{parent}/") != unquote(base.path):
                continue
            if unquote(name) not in ("", ".", "..") and "/" not in unquote(name):
                entries[name] = "folder" if link.path.endswith("/") else "file"
        return entries

    def kind(self, path: str) -> Kind:
        try:
            self._files.info(path + self._query)
        except FileNotFoundError as error:  # fsspec reports every failure as a missing file.
            if error.__cause__ and getattr(error.__cause__, "status", None) != 404:
                raise error.__cause__ from None
            raise
        return "folder" if path.endswith("/") else "file"

    def is_match(self, name: str, part: str) -> bool:
        decoded = _PERCENT_ENCODED.sub(lambda found: glob.escape(unquote(found[0])), part)
        return super().is_match(unquote(name), decoded)


def is_http(file_system: Any) -> bool:
    return "http" in file_system.protocol


def local_matches(pattern: str) -> list[Match]:
    """Works like `remote_matches`, on this machine's disk."""
    path = os.path.expanduser(pattern)  # noqa: PTH111 - Path would drop a final slash
    return _Search(_Disk(), path, path).matches()


def remote_matches(file_system: Any, pattern: str, address: str) -> list[Match]:
    """Returns the file or folder of that name, or else the matches in the order of their names.

    `file_system` and `pattern` are the result of connecting to `address`. Raises AmbiguousPattern,
    or an OSError that names an unreadable folder."""
    if is_http(file_system):
        folders: _Disk = _Site(file_system, pattern)
    elif "local" in file_system.protocol:
        folders = _Disk()
    elif "s3" in file_system.protocol:
        folders = _S3(file_system)
    else:
        folders = _Store(file_system)
    if address.endswith("/") and not pattern.endswith("/"):  # fsspec has removed the slash.
        pattern += "/"
    return _Search(folders, pattern, strip_password(address)).matches()


def has_wildcard(file_system: Any, pattern: str) -> bool:
    path = _Site(file_system, pattern).split(pattern)[1] if is_http(file_system) else pattern
    return bool(WILDCARD.search(path))


def _underscore_advice(part: str, below: str) -> str:
    """`[!_]*` matches exactly one level of folders, so it alone cannot replace `**`."""
    if part == "**":
        return (
            "Move that folder away, or use two patterns, because one would miss files: in place "
            f"of `**` and what follows it, use both `{below}` and `[!_]*/**/{below}`. To include "
            "such folders, write `?*` for `[!_]*`."
        )
    return (
        f"For that level of folders, replace `{part}` with `[!_]*` to skip such folders, or with "
        "`?*` to include them."
    )


class _Search:
    """One search. The root is the part of the pattern above its first wildcard."""

    def __init__(self, folders: _Disk, pattern: str, address: str) -> None:
        self._folders = folders
        self._pattern = pattern
        server, path, self._query = folders.split(pattern)
        wildcard = WILDCARD.search(path)
        self._has_wildcard = wildcard is not None
        start = path.rfind("/", 0, wildcard.start()) + 1 if wildcard else len(path)
        self._root = server + path[:start]
        self._below_root = path[start:]
        is_signed = mask_url_credentials(f"://{self._query}") != f"://{self._query}"
        self._address = address.removesuffix(self._query) if is_signed else address

    def matches(self) -> list[Match]:
        has_exact_match = self._folders.is_file if self._has_wildcard else self._folders.exists
        if has_exact_match(self._pattern):
            return [Match(self._pattern, self._address)]
        if not self._has_wildcard:
            return []
        parts = [part for part in self._below_root.split("/") if part]
        ending = "/" if self._below_root.endswith("/") else ""
        only_files = parts[-1] == "**" and not ending
        if parts[-1] == "**":
            parts.append("*")
        parts[-1] += ending
        found = dict(self._walk(self._root, parts, ()))
        return [
            Match(path + self._query, self._address_of(path), kind == "folder")
            for path, kind in sorted(found.items())
            if kind == "file" or not only_files
        ]

    def _address_of(self, path: str) -> str:
        before, _, after = self._address.partition(f"/{self._below_root}")
        if before == self._address:  # The pattern is relative, and starts with its wildcard.
            return path
        return f"{before}/{path.removeprefix(self._root)}{after}"

    def _walk(
        self,
        folder: str,
        parts: Sequence[str],
        parents: Sequence[str],
        entries: dict[str, Kind] | None = None,
    ) -> Iterator[tuple[str, Kind]]:
        """Yields the matches of `parts` in a folder. `entries` is its listing, if that is known."""
        part, *rest = parts
        if not WILDCARD.search(part):
            if rest:
                yield from self._walk(f"{folder}{part}/", rest, (*parents, folder))
                return
            kind = self._kind(folder + part)
            if kind == "folder" or (kind == "file" and not part.endswith("/")):
                yield folder + part, kind
            return
        if entries is None:
            entries = {}
            with self._reading(folder):
                entries = self._folders.entries(folder, WILDCARD.split(part)[0])
        if part == "**":
            yield from self._walk(folder, rest, parents, entries)
        for name, listed in entries.items():
            if not self._folders.is_match(name, part.rstrip("/")):
                continue
            path = folder + name
            kind = self._kind(path) if listed == "link" else listed
            if kind == "folder" and rest:
                above = (*parents, folder)
                if part == "**" and listed == "link" and self._is_circle(path, above):
                    continue
                for match in self._walk(f"{path}/", parts if part == "**" else rest, above):
                    self._require_unambiguous(path, part, rest)
                    yield match
            elif kind == "folder":
                yield (f"{path}/" if part.endswith("/") else path), kind
            elif kind == "file" and not rest and not part.endswith("/"):
                yield path, kind

    def _kind(self, path: str) -> Kind:
        with self._reading(path[: path.rstrip("/").rfind("/") + 1]):
            return self._folders.kind(path)
        return "missing"

    def _is_circle(self, link: str, parents: Sequence[str]) -> bool:
        target = self._folders.real_path(link)
        return any(Path(self._folders.real_path(each)).is_relative_to(target) for each in parents)

    def _require_unambiguous(self, folder: str, part: str, rest: Sequence[str]) -> None:
        """Spark, Hive and pyarrow skip a folder such as `_delta_log`, and a shell does not."""
        name = unquote(folder.rpartition("/")[2])
        if part.startswith("*") and name.startswith("_") and "=" not in name:
            raise AmbiguousPattern(
                f"The pattern matches files in {self._shown(f'{folder}/')}, but tools such as "
                "Spark keep their own files in folders that start with an underscore. "
                + _underscore_advice(part, "/".join(rest))
            )

    def _shown(self, folder: str) -> str:
        return strip_credentials(self._address_of(folder)) or "."

    @contextmanager
    def _reading(self, folder: str) -> Iterator[None]:
        """Ends the block if the path is missing, and names the folder in any other error."""
        try:
            yield
        except FileNotFoundError, NotADirectoryError:
            pass
        except Exception as error:  # Each storage library has its own exceptions.
            if isinstance(error, OSError) and error.errno == errno.ELOOP:
                return  # A link that leads to itself has no target, like a broken link.
            reason = strip_credentials(str(error) or type(error).__name__)
            failure = OSError(
                f"The folder {self._shown(folder)} cannot be read: {reason.rstrip('.')}. "
                "Make the folder readable, or use a pattern that does not match it."
            )
            raise failure from (None if self._query else error)  # The query may be a signature.
