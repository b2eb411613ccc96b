"""Uploads files: with one PUT to http(s) URLs, and through fsspec to others such as `s3://`.

URLs may contain signatures or passwords, so error messages leave those out.
"""

import asyncio
import re
import shutil
from pathlib import Path
from typing import BinaryIO

lazy import aiohttp

from ..errors import QuorateError, Unavailable
from ..system.file_stores.fsspec_transfer import put_whole_file
from ..system.file_stores.timed_file_system import (
    StoreTimeoutError,
    connected,
    deadline_seconds,
    file_system_class,
)
from ..utils.atomic_files import AtomicFile
from ..wire.parsing.url_credential_masking import USERINFO_PATTERN

ANSWER_SECONDS = 120.0  # The time to wait for a response after the upload.
ADDRESS = re.compile(rf"(?<=://)(?:{USERINFO_PATTERN})?([^\s?#'\"]*)[^\s'\"]*")


def is_url(text: str) -> bool:
    """Returns whether `text` is a URL instead of a file path."""
    return "://" in text


def strip_credentials(text: str) -> str:
    """Removes the user, password and query string from every URL in `text`."""
    return ADDRESS.sub(r"\1", text)


def require_url_scheme(address: str) -> None:
    """Raises QuorateError if the URL's scheme needs an fsspec package that is not installed."""
    if _is_http(address):
        return
    try:
        file_system_class(address.partition("://")[0])
    except (ImportError, ValueError) as error:
        raise QuorateError(
            f"the backup cannot be uploaded to {strip_credentials(address)} ({error}): run pip "
            "install 'quorate-scheduler[stores]' and install the fsspec package for this URL "
            "scheme, or use a signed https address"
        ) from error


async def upload(session: aiohttp.ClientSession, path: Path, address: str) -> None:
    """Uploads a file. Raises Unavailable if the transfer fails, and QuorateError if it is
    refused."""
    try:
        if _is_http(address):
            await _put(session, path, address)
        else:
            await asyncio.to_thread(_upload_with_fsspec, path, address)
    except QuorateError:
        raise
    except Exception as error:  # Each storage library has its own exceptions.
        detail = strip_credentials(f"{address}: {str(error) or type(error).__name__}")
        raise Unavailable(f"the backup could not be uploaded to {detail}") from error


def _is_http(address: str) -> bool:
    return address.startswith(("http://", "https://"))


async def _put(session: aiohttp.ClientSession, path: Path, url: str) -> None:
    """Gives up when the upload has made no progress for a whole deadline."""
    seconds = ANSWER_SECONDS + deadline_seconds(path.stat().st_size)
    with path.open("rb") as file:
        sending = asyncio.create_task(_send(session, file, url))
        position = 0
        try:
            while not (await asyncio.wait([sending], timeout=seconds))[0]:
                if file.closed or file.tell() == position:
                    raise StoreTimeoutError(seconds)
                position = file.tell()
            sending.result()
        finally:
            sending.cancel()
            await asyncio.wait([sending])


async def _send(session: aiohttp.ClientSession, file: BinaryIO, url: str) -> None:
    """Uploads a file with a Content-Length, because object stores refuse chunked bodies."""
    from aiohttp import ClientTimeout

    timeout = ClientTimeout(sock_read=ANSWER_SECONDS)
    # The middlewares would add the cluster's API key and certificates.
    async with session.put(
        url, data=file, timeout=timeout, skip_auto_headers=["Content-Type"], middlewares=()
    ) as response:
        if response.status >= 400:
            message = f"{url} refused the file: {response.status} {(await response.text())[:500]}"
            raise QuorateError(strip_credentials(message))


def _upload_with_fsspec(path: Path, address: str) -> None:
    from fsspec.implementations.local import LocalFileSystem

    with connected(address) as (file_system, target):
        if not isinstance(file_system, LocalFileSystem):
            put_whole_file(file_system, path, target)
            return
    with path.open("rb") as source, AtomicFile(Path(target)) as new_file:
        shutil.copyfileobj(source, new_file.file)
        new_file.publish()
