"""Streams a job's output word by word to many readers while the leader is killed repeatedly.

    python -m chaos.live.chat --readers 200 --words 15000 --kill-every 20

Half of the readers use the Python client. The others behave like browsers: they reconnect to a
random node with the id of the last event. The exit code is 1 unless each reader gets every word
once and in order, and then the result.
"""

import argparse
import asyncio
import json
import random
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from signal import SIGKILL
from typing import Any

import aiohttp

from chaos.live.processes import LocalCluster, shown_key
from quorate import Client, Unavailable
from quorate.clients.resources.job_progress_stream import events_in

APP = "chaos.live.programs.chat_tasks:app"
WORDS_PER_SECOND = 50.0
SILENT_SECONDS = 20.0  # read timeout; a node sends something more often than this


class Reader:
    """One reader of the stream, and what it has received."""

    def __init__(self) -> None:
        self.words: list[Any] = []
        self.result: Any = None
        self.connections = 0
        self.silent_s = 0.0  # the longest time without a word
        self._heard_s = 0.0

    def hear(self, word: Any) -> None:
        now_s = time.monotonic()
        self.silent_s = max(self.silent_s, now_s - (self._heard_s or now_s))
        self._heard_s = now_s
        self.words.append(word)

    async def as_program(self, client: Client, job_id: str) -> None:
        stream = client.handle(job_id).stream()
        while self.result is None:
            self.connections += 1
            with suppress(Unavailable):  # the client has given up retrying
                async for word in stream:
                    self.hear(word)
                self.result = stream.result

    async def as_browser(
        self, web: aiohttp.ClientSession, urls: list[str], job_id: str, rng: random.Random
    ) -> None:
        last_id = ""
        while self.result is None:
            self.connections += 1
            headers = {"Last-Event-ID": last_id} if last_id else {}
            url = f"{rng.choice(urls)}/v1/jobs/{job_id}/events"
            with suppress(aiohttp.ClientError, TimeoutError):
                async with web.get(url, headers=headers) as answer:
                    if answer.status == 200:
                        async for kind, data, last_id in events_in(answer.content):  # noqa: B007
                            self._read(kind, data)
            await asyncio.sleep(rng.random() / 5)

    def _read(self, kind: str, data: bytes) -> None:
        match kind:
            case "piece":
                self.hear(json.loads(data)["value"])
            case "restart" | "gap":
                self.hear(kind)
            case "end":
                self.result = json.loads(data)["output"]


async def kill_leaders(cluster: LocalCluster, every_s: float, killed: list[str]) -> None:
    while True:
        await asyncio.sleep(every_s)
        # Avoid `cluster.leader()`, because a busy machine exceeds its timeout of two seconds.
        told = {}
        with suppress(aiohttp.ClientError, TimeoutError):
            _, told = await cluster.request("GET", "/v1/cluster", timeout_s=60)
        leader = next((n for n in cluster.nodes if n.node_id == told.get("leader_id")), None)
        if leader is None:
            continue
        leader.signal(SIGKILL)
        killed.append(leader.name)
        await leader.wait()
        await leader.start()
        await cluster.ready()  # otherwise the next kill would break the quorum


def differences(readers: list[Reader], words: int) -> list[str]:
    """Describes each reader that got wrong words or a wrong result."""
    found = []
    for number, reader in enumerate(readers):
        if reader.words != [*range(words)]:
            counts = Counter(map(str, reader.words))
            missing = [n for n in range(words) if str(n) not in counts]
            double = [word for word, count in counts.items() if count > 1]
            marks = [word for word in reader.words if not isinstance(word, int)]
            found.append(f"reader {number}: {missing=!s:.80} {double=!s:.80} {marks=!s:.80}")
        if reader.result != words:
            found.append(f"reader {number}: the result is {reader.result!r}")
    return found


async def play(count: int, words: int, kill_every_s: float, seed: int, folder: Path) -> list[str]:
    """Runs the test and returns the violations."""
    rng, readers, killed = random.Random(seed), [Reader() for _ in range(count)], list[str]()
    async with LocalCluster(folder) as cluster:
        await cluster.worker("w", APP)
        urls = [node.url for node in cluster.nodes]
        programs = [Client(rng.sample(urls, len(urls)), retry_seconds=60) for _ in range(3)]
        job = await programs[0].submit(
            "say", {"words": words, "words_per_second": WORDS_PER_SECOND}
        )
        killer = asyncio.create_task(kill_leaders(cluster, kill_every_s, killed))
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=2, sock_read=SILENT_SECONDS)
        connector = aiohttp.TCPConnector(limit=0)
        async with aiohttp.ClientSession(
            timeout=timeout, connector=connector, headers=shown_key()
        ) as web, asyncio.TaskGroup() as reading:  # fmt: skip
            for number, reader in enumerate(readers):
                if number % 2:
                    reading.create_task(reader.as_browser(web, urls, job.id, rng))
                else:
                    reading.create_task(reader.as_program(programs[number % 3], job.id))
        if killer.done():
            killer.result()
        killer.cancel()
        await asyncio.wait([killer])
        for client in programs:
            await client.close()
    silences = sorted(reader.silent_s for reader in readers)
    print(
        f"{count} readers of {words} words; leaders killed: {len(killed)}; the longest silence "
        f"{silences[count // 2]:.1f} s for half of them, {silences[-1]:.1f} s for the last"
    )
    return differences(readers, words) + ([] if killed else ["no leader was killed"])


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m chaos.live.chat", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    parser.add_argument("--readers", type=int, default=200)
    parser.add_argument("--words", type=int, default=3_000)
    parser.add_argument(
        "--kill-every", type=float, default=20.0, help="seconds between leader kills"
    )
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="quorate-chat-") as folder:
        found = asyncio.run(
            play(args.readers, args.words, args.kill_every, args.seed, Path(folder))
        )
    print(*found[:20], f"{len(found)} differences" if found else "CLEAN", sep="\n")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
