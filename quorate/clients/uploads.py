"""Files onto addresses: one PUT for http(s), the library fsspec for `s3://` and whatever else.

An address may be signed or have a password in it, so nothing here tells more than where it leads.
"""

from __future__ import annotations

import asyncio
import re
import shutil
from pathlib import Path

import aiohttp

from ..errors import QuorateError, Unavailable
from ..wire.outgoing.pieces import put_file
from .files import NewFile
from .texts.masking import USER

ANSWER_SECONDS = 120.0  # once all of it is sent
ADDRESS = re.compile(rf"(?<=://)(?:{USER})?([^\s?#'\"]*)[^\s'\"]*")


def is_address(text: str) -> bool:
    """Rather than the path of a file."""
    return "://" in text


def without_credentials(text: str) -> str:
    """All addresses in it without user and parameters."""
    return ADDRESS.sub(r"\1", text)


def require_known(address: str) -> None:
    """Raises QuorateError when nothing is installed that writes to such an address."""
    if _takes_put(address):
        return
    try:
        import fsspec

        fsspec.get_filesystem_class(address.partition("://")[0])
    except (ImportError, ValueError) as error:
        raise QuorateError(
            f"{without_credentials(address)} cannot be written to ({error}): it needs pip install "
            "'quorate[stores]' and the package for such addresses, or use a signed https address"
        ) from error


async def upload(session: aiohttp.ClientSession, path: Path, address: str) -> None:
    """Unavailable when the file did not get there, QuorateError when it was refused."""
    try:
        if _takes_put(address):
            await _put(session, path, address)
        else:
            await asyncio.to_thread(_store, path, address)
    except QuorateError:
        raise
    except Exception as error:  # of whatever library stands behind the address
        why = without_credentials(f"{address}: {str(error) or type(error).__name__}")
        raise Unavailable(f"the file did not reach {why}") from error


def _takes_put(address: str) -> bool:
    return address.startswith(("http://", "https://"))


async def _put(session: aiohttp.ClientSession, path: Path, url: str) -> None:
    """From a file, so that its length is known: object stores refuse a body in chunks."""
    timeout = aiohttp.ClientTimeout(total=None, sock_read=ANSWER_SECONDS)
    with path.open("rb") as file:
        async with session.put(
            url, data=file, timeout=timeout, skip_auto_headers=["Content-Type"]
        ) as answer:
            if answer.status >= 400:
                told = f"{url} refused the file: {answer.status} {(await answer.text())[:500]}"
                raise QuorateError(without_credentials(told))


def _store(path: Path, address: str) -> None:
    import fsspec
    from fsspec.implementations.local import LocalFileSystem

    files, target = fsspec.url_to_fs(address)
    if not isinstance(files, LocalFileSystem):
        put_file(files, path, target)
        return
    with path.open("rb") as source, NewFile(Path(target)) as new:
        shutil.copyfileobj(source, new.file)
        new.publish()
