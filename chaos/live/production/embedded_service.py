"""One machine of the scenario `embedded`: a gunicorn whose processes share an embedded node."""

import asyncio
import os
import signal
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp

from chaos.live.processes import NodeAddress, NodeChild, free_ports
from quorate.utils.child_processes import Process

PROCESSES = 2
PATIENCE_S = 120


class Health(NamedTuple):
    """What one process of the service says about itself. `child` is its pool's process."""

    pid: int
    child: int
    is_host: bool
    failure: str | None


class Service(NodeChild):
    """`settings` become the `QUORATE_` variables of the next start."""

    def __init__(self, number: int, place: NodeAddress, folder: Path, programs: Path) -> None:
        super().__init__(number, place, (), folder, (), {})
        self.url = f"https://{self.http}"
        # The shop must never use `nodes`, because `embedded` replaces that address.
        self.settings = {"data": str(self.data), "nodes": f"127.0.0.1:{free_ports(1)[0]}"}
        self._folder = folder
        self._web = f"127.0.0.1:{free_ports(1)[0]}"
        self.argv = [
            str(programs / "gunicorn"),
            f"--workers={PROCESSES}",
            f"--bind={self._web}",
            f"--timeout={PATIENCE_S}",
            f"--graceful-timeout={PATIENCE_S}",
            "shop.embedded_web",
        ]
        self.launch = self._launch_installed

    async def _launch_installed(
        self, argv: Sequence[str], log_path: Path, inherited: Mapping[str, str]
    ) -> Process:
        home = self._folder / f"home-{self.name}"
        home.mkdir(exist_ok=True)
        env = {
            "PATH": os.defpath,
            "HOME": str(home),
            "PYTHONFAULTHANDLER": "1",
            "SHOP_FOLDER": str(self._folder),
            **{f"QUORATE_{name.upper()}": value for name, value in self.settings.items()},
        }
        with log_path.open("ab") as log:
            return await asyncio.create_subprocess_exec(
                *argv, stdout=log, stderr=log, env=env, cwd=self._folder, process_group=0
            )

    def kill_group(self) -> None:
        """Kills whatever is left of the service, such as the pool of a killed process."""
        if self._process is not None:
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)

    async def visit(self, action: str, **arguments: Any) -> Any:
        url = f"http://{self._web}/{action}"
        async with aiohttp.request("POST", url, json=arguments, raise_for_status=True) as response:
            return await response.json()

    async def healthy(self, replaced: Sequence[Health] = ()) -> list[Health]:
        """Waits until `replaced` have exited, all processes are healthy and one of them hosts the
        node. Returns the processes, the hosting one first."""
        found: dict[int, Health] = {}
        with suppress(TimeoutError):
            async with asyncio.timeout(PATIENCE_S):
                while self.is_running:
                    await asyncio.sleep(0.1)
                    if any(_exists(each.pid) for each in replaced):
                        continue
                    with suppress(aiohttp.ClientConnectionError):
                        health = Health(**await self.visit("health"))
                        found[health.pid] = health
                    well = [each for each in found.values() if each.failure is None]
                    if len(well) == PROCESSES and sum(each.is_host for each in well) == 1:
                        return sorted(well, key=lambda each: not each.is_host)
        raise TimeoutError(f"{self.name} is not healthy: {found}; its log: {self.last_words()}")

    async def reload(self) -> None:
        before = await self.healthy()
        self.signal(signal.SIGHUP)
        await self.healthy(replaced=before)

    async def kill_host(self) -> int:
        """Kills the hosting process, and returns its id. Its pool's child lives on until the node
        runs again."""
        host, *_ = await self.healthy()
        os.kill(host.pid, signal.SIGKILL)
        await self.healthy(replaced=[host])
        os.kill(host.child, signal.SIGKILL)  # It raises an error if the child has not survived.
        return host.pid


def _exists(pid: int) -> bool:
    return Path(f"/proc/{pid}").exists()
