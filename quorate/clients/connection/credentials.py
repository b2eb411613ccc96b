"""The key by which a cluster knows a client or worker, where it asks for one.

Given as an argument, in QUORATE_KEY, or in a file that QUORATE_KEY_FILE names. The file is read
again when it changes, so that a key is rotated without a restart.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Mapping
from pathlib import Path

import aiohttp
from yarl import URL

from ...wire.parsing.text import decode_secret
from ...wire.parsing.variables import bare

KEY_HEADER = "X-Quorate-Key"
LOOK_SECONDS = 1.0  # between two looks at the file


class Credentials:
    """What requests show. ValueError for a key that cannot be one."""

    def __init__(self, key: str | None = None) -> None:
        self._key = key or bare(os.environ.get("QUORATE_KEY", "")) or None
        file = bare(os.environ.get("QUORATE_KEY_FILE", ""))
        self._file = Path(file).expanduser() if file and not self._key else None
        self._looked_at = 0.0
        self._read: tuple[float, int] | None = None  # when it was changed, and its size
        if self._key is not None:
            self._key = _checked(self._key, "the key")
        elif self._file is not None:
            self._look()

    @property
    def file(self) -> Path | None:
        """Where the key is read from, if it is not given itself."""
        return self._file

    def key(self) -> str | None:
        """The key of this moment."""
        if self._file is not None and time.monotonic() - self._looked_at > LOOK_SECONDS:
            with contextlib.suppress(ValueError):  # it is just being written
                self._look()
        return self._key

    def _look(self) -> None:
        assert self._file is not None
        self._looked_at = time.monotonic()
        try:
            facts = self._file.stat()
            if self._read != (facts.st_mtime, facts.st_size):
                self._key = _checked(_text_of(self._file), str(self._file))
                self._read = facts.st_mtime, facts.st_size
        except OSError as error:
            raise ValueError(
                f"the key file {str(self._file)!r} cannot be read ({error.strerror}): check the "
                "path and who may read it"
            ) from None

    async def show(
        self, request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        """Middleware of every session that talks to nodes. A proxy that has its own password keeps
        Authorization for it."""
        key = self.key()
        if key is None:
            return await handler(request)
        if "Authorization" in request.headers:
            request.headers[KEY_HEADER] = key
        else:
            request.headers["Authorization"] = f"Bearer {key}"
        answer = await handler(request)
        if answer.status in (301, 302, 303, 307, 308):
            try:
                there = request.url.join(URL(answer.headers.get("Location", "")))
                require_same_host(request.url, there)
            except aiohttp.ClientError:
                answer.close()
                raise
        return answer


def is_refused(status: int, headers: Mapping[str, str] | None) -> bool:
    """Whether a node wants another key than the one that it was shown, or one at all."""
    return status in (401, 403) and "Bearer" in (headers or {}).get("WWW-Authenticate", "")


def require_same_host(here: URL, there: URL) -> None:
    """Checks a redirect: the sign-in page of a proxy must not be shown the key."""
    if there.host != here.host:
        raise aiohttp.ClientPayloadError(
            f"{here.host} sends this request to {there.host}, which is not shown the key: "
            "name the nodes themselves"
        )


def _text_of(file: Path) -> str:
    try:
        return bare(decode_secret(file.read_bytes()))
    except ValueError:
        return ""


def _checked(text: str, what: str) -> str:
    key = text.strip()
    if not key or not key.isascii() or not key.isprintable() or " " in key:
        raise ValueError(f"{what} holds no key: write what `quorate access create` printed")
    return key
