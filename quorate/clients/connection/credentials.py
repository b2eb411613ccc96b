"""The API key with which a client or worker authenticates.

The key comes from an argument, from QUORATE_KEY, or from the file named by QUORATE_KEY_FILE. The
file is read again when it changes, so a key can be rotated without a restart. If QUORATE_CELL is
set, `@cell` is appended to the key, which directs its requests to that cell.
"""

import contextlib
import os
import re
import time
from collections.abc import Mapping
from pathlib import Path

from yarl import URL
lazy import aiohttp

from ...wire.parsing.env_value_cleanup import strip_quotes
from ...wire.parsing.text_encodings import read_text
from .credential_paths import path_in_variable
from .tls import TlsFiles

KEY_HEADER = "X-Quorate-Key"
POLL_SECONDS = 1.0  # The minimum time between two checks of the key file.


class Credentials:
    """Supplies the API key for requests. Raises ValueError for a malformed or unreadable key."""

    def __init__(self, key: str | None = None, tls: TlsFiles | None = None) -> None:
        self.tls = tls or TlsFiles()
        self._key = key or strip_quotes(os.environ.get("QUORATE_KEY", "")) or None
        file = None if self._key else path_in_variable("QUORATE_KEY_FILE")
        self._file = Path(file) if file else None
        self._checked_at = 0.0
        self._file_signature: tuple[float, int] | None = (
            None  # The file's modification time and size.
        )
        self._cell = strip_quotes(os.environ.get("QUORATE_CELL", ""))
        self._replaces_cell = False  # The cell at the end of the key does not count.
        if self._key is not None:
            self._key = self._with_cell(
                _validated_key(self._key, "the value of key= or QUORATE_KEY")
            )
        elif self._file is not None:
            self._reload()
        elif self._cell not in ("", "home"):
            raise ValueError("Choosing a cell needs an API key. Set QUORATE_KEY as well.")

    def _with_cell(self, key: str) -> str:
        if self._replaces_cell:
            key = key.partition("@")[0]
        if not self._cell or "@" in key:
            return key
        if not re.fullmatch("[a-z0-9_-]{1,40}", self._cell):
            raise ValueError(f"{self._cell!r} is not the name of a cell. See `quorate cells list`.")
        return f"{key}@{self._cell}"

    @property
    def cell(self) -> str:
        """The cell to which the key directs its requests, or "" if none was chosen."""
        return self._cell if self._key is None else self._key.partition("@")[2]

    def replace_cell(self, cell: str, source: Credentials | None = None) -> None:
        """Directs all further requests to `cell`, or with "" to no particular one, whatever was
        chosen before. With `source`, they use its key or its key file."""
        source = source or self
        if source._key is None and cell not in ("", "home"):
            raise ValueError("Choosing a cell needs an API key. Set QUORATE_KEY as well.")
        self._cell = cell
        self._replaces_cell = True
        self._file = source._file
        self._key = source._key and self._with_cell(source._key)

    def choose_cell(self, cell: str) -> None:
        """Directs all further requests to `cell`, unless a cell was already chosen."""
        if self._key is not None and not self.cell:
            self._cell = cell
            self._key = self._with_cell(self._key)

    @property
    def file(self) -> Path | None:
        """The key file, or None if the key does not come from a file."""
        return self._file

    def key(self) -> str | None:
        """Returns the current key, and reloads the key file if it has changed."""
        if self._file is not None and time.monotonic() - self._checked_at > POLL_SECONDS:
            with contextlib.suppress(ValueError):  # The file may be half written.
                self._reload()
        return self._key

    def _reload(self) -> None:
        assert self._file is not None
        self._checked_at = time.monotonic()
        try:
            stat = self._file.stat()
            if self._file_signature != (stat.st_mtime, stat.st_size):
                self._key = self._with_cell(
                    _validated_key(_read_key_file(self._file), str(self._file))
                )
                self._file_signature = stat.st_mtime, stat.st_size
        except OSError as error:
            raise ValueError(
                f"the API key file {str(self._file)!r} cannot be read ({error.strerror}): check "
                "its path and permissions"
            ) from None

    async def show(
        self, request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        """Adds the key and the TLS context to a request, as aiohttp middleware. If `Authorization`
        already holds a proxy's password, the key goes into `X-Quorate-Key`."""
        if self.tls.is_configured and request.is_ssl():
            request._ssl = self.tls.context()  # A connector's context could never be renewed.
        key = self.key()
        if key is None:
            return await handler(request)
        if "Authorization" in request.headers:
            request.headers[KEY_HEADER] = key
        else:
            request.headers["Authorization"] = f"Bearer {key}"
        response = await handler(request)
        if response.status in (301, 302, 303, 307, 308):
            redirect_url = request.url.join(URL(response.headers.get("Location", "")))
            if problem := problem_with_redirect(request.url, redirect_url):
                from aiohttp import ClientPayloadError

                response.close()
                raise ClientPayloadError(problem)
        return response


def is_auth_failure(status: int, headers: Mapping[str, str] | None) -> bool:
    """Returns whether a response says that the API key is missing or was rejected."""
    return status in (401, 403) and "Bearer" in (headers or {}).get("WWW-Authenticate", "")


def problem_with_redirect(here: URL, there: URL) -> str:
    """Refuses a redirect to another host, such as a sign-in page, which must not see the key.
    Returns "" for the same host."""
    if there.host == here.host:
        return ""
    return (
        f"{here.host} redirects this request to {there.host}. The redirect was not followed, "
        "because it would send the API key to another host: configure the addresses of the "
        "nodes themselves"
    )


def _read_key_file(file: Path) -> str:
    try:
        return strip_quotes(read_text(file))
    except ValueError:
        return ""


def _validated_key(text: str, source: str) -> str:
    key = text.strip()
    if not key or not key.isascii() or not key.isprintable() or " " in key:
        raise ValueError(
            f"{source} holds no API key in a valid format: use the key that `quorate access "
            "create` printed"
        )
    return key
