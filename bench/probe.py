"""Polls /livez from a separate process, to detect stalls of a node's event loop.

`python -m bench.probe URL PAUSE_MS` runs until its standard input ends, and then prints the
response times in milliseconds, in order. It is a separate process because the load generator's own
loop stalls too.
"""

import asyncio
import contextlib
import http.client
import json
import sys
import threading
import time
from collections.abc import AsyncIterator
from urllib.parse import urlsplit

from bench.histogram import Latencies

PAUSE_MS = 10


def main() -> None:
    url, pause_ms = urlsplit(sys.argv[1]), float(sys.argv[2])
    stopped = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), stopped.set()), daemon=True).start()
    took_ms = []
    connection = http.client.HTTPConnection(url.hostname or "", url.port, timeout=30)
    while not stopped.wait(pause_ms / 1000):
        started = time.perf_counter()
        connection.request("GET", "/livez")
        connection.getresponse().read()
        took_ms.append((time.perf_counter() - started) * 1000)
    json.dump(took_ms, sys.stdout)


@contextlib.asynccontextmanager
async def probed(url: str, pause_ms: float = PAUSE_MS) -> AsyncIterator[Latencies]:
    """Probe a node during the block. The yielded latencies are filled in when the block ends."""
    answers = Latencies()
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "bench.probe", url, str(pause_ms),
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    try:
        yield answers
    finally:
        output, _ = await process.communicate(b"")  # ends its input
    for took_ms in json.loads(output):
        answers.add_ms(took_ms)


if __name__ == "__main__":
    main()
