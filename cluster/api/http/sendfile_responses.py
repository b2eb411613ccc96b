"""Sends large responses from files with sendfile(2), off the event loop."""

import asyncio
import os
import select
import time
from collections.abc import Callable, Iterator

from aiohttp import web

from cluster.backup.tar_format import FileExtent

SLICE_BYTES = 16 << 20
WRITE_TIMEOUT_S = 60.0  # timeout for a client that reads nothing
BUFFER_POLL_S = 0.001


async def send_file_parts(
    request: web.Request,
    response: web.StreamResponse,
    parts: Iterator[bytes | FileExtent],
    size: int,
    pause_s: Callable[[int], float] = lambda sent: 0.0,
) -> web.StreamResponse:
    """Sends `parts`, which total `size` bytes. They are produced in a thread, as the disk may be
    slow. `pause_s(n)` gives the seconds to pause after n bytes of a file."""
    response.content_length = size
    await response.prepare(request)
    while part := await asyncio.to_thread(next, parts, b""):
        if isinstance(part, bytes):
            await response.write(part)
        elif request.transport is not None and request.transport.get_extra_info("sslcontext"):
            chunks = part.chunks()
            while chunk := await asyncio.to_thread(next, chunks, b""):
                await response.write(chunk)
                await asyncio.sleep(pause_s(len(chunk)))
        else:
            await _send_extent(request, part, pause_s)
    await response.write_eof()
    return response


async def _send_extent(
    request: web.Request, extent: FileExtent, pause_s: Callable[[int], float]
) -> None:
    """Sends a file range. It pauses at least half of the time, to leave the disk to others."""
    while extent.sent < extent.size:
        transport = request.transport
        while transport is not None and transport.get_write_buffer_size():
            await asyncio.sleep(BUFFER_POLL_S)
            transport = request.transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError("the client has disconnected")
        # Duplicate both descriptors: a cancelled response closes its own while the thread sends.
        socket = os.dup(transport.get_extra_info("socket").fileno())
        file, began_s = os.dup(extent.file.fileno()), time.monotonic()
        sent = await asyncio.to_thread(_send_slice, socket, file, extent.sent, extent.size)
        if not sent:
            return  # the file has become shorter
        extent.sent += sent
        await asyncio.sleep(max(time.monotonic() - began_s, pause_s(sent)))


def _send_slice(socket: int, file: int, start: int, end: int) -> int:
    """Sends up to SLICE_BYTES and returns the count. Raises ConnectionResetError if the client is
    gone or has stopped reading."""
    end, offset = min(end, start + SLICE_BYTES), start
    try:
        poller = select.poll()
        poller.register(socket, select.POLLOUT)
        while offset < end:
            try:
                sent = os.sendfile(socket, file, offset, end - offset)
            except BlockingIOError:
                if not poller.poll(WRITE_TIMEOUT_S * 1000):
                    raise ConnectionResetError(
                        "the client has stopped reading the download"
                    ) from None
                continue
            except BrokenPipeError:
                raise ConnectionResetError("the client has disconnected") from None
            if not sent:
                break
            offset += sent
        return offset - start
    finally:
        os.close(file)
        os.close(socket)
