"""P13: what twenty open dashboard pages cost the cluster, and what one page costs its browser.

One page runs in a real browser if Chromium is installed. The others send the same requests at the
same rate. Periods with and without pages alternate. A light load, which gives the pages updates,
shows their CPU cost on the nodes. Full load (P2), with every core busy, shows the lost throughput.
"""

import asyncio
import contextlib
import os
import shutil
import statistics
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import aiohttp

from bench.harness import QUIET, Result, Scale, batch_body, post_batch, replicas_equal
from bench.throughput import SLOTS, Flow, Load, end_to_end
from bench.usage import usage_of
from chaos.live.processes import LocalCluster

PAGES, TURNS = 20, 3
JOBS, EVERY_S = 10, 0.4
SETTLES_S = 2.0
TARGET = "<= 3 % less; a page <= 10 % of a core"
# The browser resolves no names and can reach only this machine.
FLAGS = (
    "--no-sandbox", "--disable-gpu", "--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1"
)  # fmt: skip
# The requests of the dashboard's first screen, and their intervals in seconds.
POLLS = {
    "/v1/stats/series?span=hour": 10, "/v1/alerts": 10, "/v1/tasks?limit=500": 10,
    "/v1/limits?limit=500": 10, "/v1/jobs/held?limit=20": 5, "/v1/queues?limit=500": 5,
    "/v1/schedules?order=next_run&limit=20": 5, "/v1/dlq/groups?limit=6": 5, "/v1/cluster": 5,
}  # fmt: skip


class Browser:
    """A browser with one page. `share` is its CPU usage in cores since the page was opened."""

    def __init__(self, page: Any, profile: Path) -> None:
        self._page = page
        self._profile = str(profile).encode()
        self._opened = 0.0, 0.0

    async def open(self, url: str) -> None:
        await self._page.goto(url)
        if url.startswith("http"):
            await self._page.wait_for_selector(".figures")
            await asyncio.sleep(SETTLES_S)  # Exclude the cost of loading the page.
        self._opened = time.perf_counter(), self._cpu_s()

    def share(self) -> float:
        begun_s, cpu_s = self._opened
        return (self._cpu_s() - cpu_s) / (time.perf_counter() - begun_s)

    def _cpu_s(self) -> float:
        """Return the CPU time of all processes whose command line names the browser's profile."""
        found = 0.0
        for line in Path("/proc").glob("[0-9]*/cmdline"):
            with contextlib.suppress(OSError):
                if self._profile in line.read_bytes():
                    found += usage_of(int(line.parent.name)).cpu_s
        return found


async def read_as_page(session: aiohttp.ClientSession, url: str) -> None:
    async def poll(path: str, every_s: float) -> None:
        join = "&" if "?" in path else "?"
        while True:
            begun = time.perf_counter()
            asked = f"{url}{path}{join}consistency=stale"
            async with session.get(asked, headers={"Cache-Control": "max-age=1"}) as answer:
                await answer.read()
            took_s = time.perf_counter() - begun
            await asyncio.sleep(min(max(every_s, 10 * took_s), 5 * every_s))

    async def stream() -> None:
        forever = aiohttp.ClientTimeout(total=None)
        async with session.get(f"{url}/v1/stats/stream", timeout=forever) as answer:
            async for _ in answer.content.iter_any():
                pass

    async with asyncio.TaskGroup() as group:
        group.create_task(stream())
        for path, every_s in POLLS.items():
            group.create_task(poll(path, every_s))


@contextlib.asynccontextmanager
async def _browser(folder: Path) -> AsyncIterator[Browser | None]:
    chromium = shutil.which("chromium")
    if chromium is None:
        yield None
        return
    from playwright.async_api import async_playwright  # Needs the dependency group `browser`.

    async with async_playwright() as driver:
        context = await driver.chromium.launch_persistent_context(
            str(folder), executable_path=chromium, args=FLAGS
        )
        yield Browser(context.pages[0], folder)
        await context.close()


async def _submit(session: aiohttp.ClientSession, url: str) -> None:
    while True:
        await post_batch(session, url, batch_body(JOBS, "noop"))
        await asyncio.sleep(EVERY_S)


async def _used(cluster: LocalCluster, seconds: float) -> float:
    """Return the nodes' total CPU usage in cores over `seconds`."""

    def read() -> tuple[float, float]:
        return time.perf_counter(), sum(usage_of(node.pid).cpu_s for node in cluster.nodes)

    await asyncio.sleep(SETTLES_S)
    begun_s, cpu_s = read()
    await asyncio.sleep(seconds)
    ended_s, later_cpu_s = read()
    return (later_cpu_s - cpu_s) / (ended_s - begun_s)


@contextlib.asynccontextmanager
async def _pages(
    session: aiohttp.ClientSession, url: str, browser: Browser | None
) -> AsyncIterator[None]:
    """Keep `PAGES` pages open during the block."""
    others = range(PAGES - (browser is not None))
    readers = [asyncio.create_task(read_as_page(session, url)) for _ in others]
    if browser is not None:
        await browser.open(url)
    yield
    if browser is not None:
        await browser.open("about:blank")
    for reader in readers:
        reader.cancel()
    await asyncio.gather(*readers, return_exceptions=True)


async def measure(scale: Scale, folder: Path) -> list[Result]:
    flows: dict[bool, list[Flow]] = {False: [], True: []}
    used: dict[bool, list[float]] = {False: [], True: []}
    shares: list[float] = []
    async with (
        LocalCluster(folder, flags=QUIET) as cluster,
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session,
        _browser(folder / "browser") as browser,
    ):
        await cluster.worker("w1", "bench.tasks:app", slots=SLOTS)
        url = (await cluster.leader()).url
        load = asyncio.create_task(_submit(session, url))
        for _ in range(TURNS):
            used[False].append(await _used(cluster, 2 * scale.latency_seconds))
            async with _pages(session, url, browser):
                used[True].append(await _used(cluster, 2 * scale.latency_seconds))
                if browser is not None:
                    shares.append(browser.share())
        load.cancel()
        for _ in range(TURNS):
            flows[False].append(await end_to_end(cluster, Load(scale.end_to_end)))
            async with _pages(session, url, browser):
                flows[True].append(await end_to_end(cluster, Load(scale.end_to_end)))
        equal = await replicas_equal(cluster)
    return [_result(used, shares, equal), _at_full_load(flows)]


def _result(used: dict[bool, list[float]], shares: list[float], equal: bool) -> Result:
    pages = statistics.median(used[True]) - statistics.median(used[False])
    figures = {
        "throughput": f"{100 * pages / (os.cpu_count() or 1):.1f} % less",
        "nodes": f"{100 * pages:.1f} % of a core",
    }
    if shares:
        figures["a page"] = f"{100 * statistics.median(shares):.1f} % of a core"
    return Result("P13", f"{PAGES} open pages", figures, TARGET, equal)


def _at_full_load(flows: dict[bool, list[Flow]]) -> Result:
    def median(of: Callable[[Flow], float]) -> str:
        without, with_pages = (statistics.median(map(of, flows[each])) for each in (False, True))
        return f"{with_pages:,.1f} with them, {without:,.1f} without"

    figures = {
        "jobs/s": median(lambda flow: flow.rate),
        "cpu of the nodes": f"{median(lambda flow: flow.cpu_us('leader', 'followers'))} us a job",
    }
    holds = all(flow.holds for each in flows.values() for flow in each)
    return Result("P13", f"{PAGES} open pages at full load", figures, TARGET, holds)
