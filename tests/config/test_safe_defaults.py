"""Starts bare processes, and those of each shipped file, on a network of their own.

Strangers get nothing, workers run no built-in task that nobody has named and have no admin key, and
a cluster is founded only when all its nodes have answered.
"""

import asyncio
import re
import shutil
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import suppress
from pathlib import Path

import aiohttp
import pytest

from chaos.live.network.segment import Segment, is_possible
from chaos.live.processes import Child
from quorate import Client
from quorate.cli.cluster.keygen import write_missing_secrets
from quorate.utils.child_processes import stop_children
from tests.config import shipped_files
from tests.config.shipped_files import Deployment, Process, Texts, mounted

pytestmark = [pytest.mark.real, pytest.mark.timeout(180)]

PATIENCE_S = 60
HOST_NAME = re.compile(r"\b[a-z][\w.-]*(?=:(?:7001|8000)\b)")
APPLICATION = 'from quorate import Scheduler\napp = Scheduler(name="shop")\n'
REFUSALS = {
    "GET /v1/jobs": 401,
    "POST /v1/jobs": 401,
    "GET /metrics": 401,
    "POST /v1/access/init": 409,
}
NEEDS_HELM = [
    pytest.mark.needs_program("helm"),
    pytest.mark.skipif(shutil.which("helm") is None, reason="helm is not on the PATH"),
]


class Network:
    """Three machines. This process reaches them as a stranger on their network would."""

    def __init__(self, segment: Segment, folder: Path) -> None:
        self.addresses = [place.http.partition(":")[0] for place in segment.places]
        self.urls = [f"http://{address}:8000" for address in self.addresses]
        self.children: list[Child] = []
        self._places = segment.places
        self._folder = folder

    async def start(self, process: Process, machine: int, hosts: Mapping[str, int]) -> Child:
        def resolved(text: str) -> str:
            return HOST_NAME.sub(lambda found: self.addresses[hosts[found[0]]], text)

        root = self._folder / str(len(self.children))
        root.mkdir()
        (root / "tasks.py").write_text(APPLICATION)
        env = {name: resolved(value) for name, value in process.env.items()}
        files = {path: resolved(text) for path, text in process.files.items()}
        process = mounted(Process([*map(resolved, process.args)], env, files), root)
        enter = [*self._places[machine].prefix, "env", f"--chdir={root}"]
        argv = [*enter, sys.executable, "-m", "quorate", *process.args]
        self.children.append(child := Child(process.args[0], argv, root, process.env))
        await child.start()
        return child

    async def ask(self, machine: int, method: str, path: str, key: str = "") -> tuple[int, str]:
        """Returns the status and the body. The status is 0 if the node does not listen yet."""
        url, headers = self.urls[machine] + path, {"X-Quorate-Key": key} if key else {}
        with suppress(aiohttp.ClientConnectionError):
            async with aiohttp.request(method, url, headers=headers) as response:
                return response.status, await response.text()
        return 0, ""

    async def until(self, holds: Callable[[], Awaitable[object]]) -> None:
        async with asyncio.timeout(PATIENCE_S):
            while not await holds():
                assert not [each.last_words() for each in self.children if not each.is_running]
                await asyncio.sleep(0.1)


@pytest.fixture
async def network(tmp_path: Path) -> AsyncIterator[Network]:
    if not is_possible():
        pytest.skip("this user cannot create namespaces")
    with Segment(3) as segment:
        network = Network(segment, tmp_path)
        try:
            yield network
        finally:
            await stop_children(network.children)


@pytest.fixture
def keys(tmp_path: Path) -> Texts:
    written, _ = write_missing_secrets(tmp_path / "keys")
    return {path.name: path.read_text() for path in written}


async def test_a_node_without_secret_files_names_all_that_it_lacks(network: Network) -> None:
    flags = ["--listen=n1:7001", "--http=n1:8000", "--peers=n2:7001,n3:7001", "--data=/data"]
    node = await network.start(Process(["node", *flags], {}, {}), 0, {"n1": 0, "n2": 1, "n3": 2})

    async def has_exited() -> bool:
        return not node.is_running

    await network.until(has_exited)
    assert node.returncode == 2
    for advice in ("--cluster-secret-file", "--access-key-file", "quorate cluster keygen"):
        assert advice in node.log_text()


@pytest.mark.parametrize(
    "render",
    [
        shipped_files.bare,
        shipped_files.systemd,
        shipped_files.compose,
        shipped_files.kubernetes,
        pytest.param(shipped_files.chart, marks=NEEDS_HELM),
    ],
)
async def test_a_cluster_is_safe_as_it_is_shipped(
    render: Callable[[Texts], Deployment], network: Network, keys: Texts
) -> None:
    deployment, admin_key = render(keys), keys["admin.key"].strip()
    visible = [name for name, text in keys.items() if text.strip() in repr(deployment.worker)]
    assert visible == ["worker.key"]

    # Compose and Kubernetes start the workers together with the nodes.
    await network.start(deployment.worker, 0, deployment.hosts)
    for machine in (0, 1):
        await network.start(deployment.nodes[machine], machine, deployment.hosts)
    await check_that_two_nodes_wait_for_the_third(network, admin_key)
    await check_that_strangers_are_refused(network, 0)

    await network.start(deployment.nodes[2], 2, deployment.hosts)
    async with Client(network.urls, key=admin_key, retry_seconds=60) as admin:
        await check_that_only_harmless_jobs_run(network, admin)
        assert sorted(each.role for each in await admin.access.keys()) == ["admin", "worker"]
    for machine in range(3):
        await check_that_strangers_are_refused(network, machine)


async def check_that_two_nodes_wait_for_the_third(network: Network, key: str) -> None:
    async def lacks_only_the_third() -> bool:
        answers = [await network.ask(machine, "GET", "/readyz", key) for machine in (0, 1)]
        assert 200 not in [status for status, _ in answers]
        third, others = f"{network.addresses[2]}:7001", network.addresses[1::-1]
        return all(
            third in text and f"{other}:7001" not in text
            for (_, text), other in zip(answers, others, strict=True)
        )

    await network.until(lacks_only_the_third)


async def check_that_strangers_are_refused(network: Network, machine: int) -> None:
    async def answers() -> bool:
        return (await network.ask(machine, "GET", "/livez"))[0] == 200

    await network.until(answers)
    answered = {each: (await network.ask(machine, *each.split()))[0] for each in REFUSALS}
    assert answered == REFUSALS


async def check_that_only_harmless_jobs_run(network: Network, admin: Client) -> None:
    payloads = {"command": {"command": "true"}, "http": {"url": f"{network.urls[0]}/livez"}}
    waiting = {task: await admin.submit(task, payload) for task, payload in payloads.items()}
    harmless = await admin.submit("simulate")

    async def has_run() -> bool:
        return await harmless.status() == "completed"

    await network.until(has_run)
    for task, handle in waiting.items():
        why = await handle.why()
        assert why.status == "pending"
        assert f"--{task}" in why.explanation
