"""The servers in which the peers store their jobs.

Each server is started for one peer in an empty folder and stopped afterwards. Redis is configured
to call fsync before it acknowledges a write. The others keep their default durability.
"""

import asyncio
import os
import platform
import pwd
import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Protocol

from bench.peers import disk
from bench.peers.catalogue import HOME, Peer
from bench.peers.cluster import Quorate
from bench.peers.processes import Process
from chaos.live.processes import free_ports

START_S = 30.0
REDIS_8 = HOME / "redis-8/bin/redis-server"  # Debian has 7
RESTATE_HOME = HOME / "restate-server"
_CPU = "arm64" if platform.machine() == "aarch64" else "x64"
RESTATE = RESTATE_HOME / f"node_modules/@restatedev/restate-server-linux-{_CPU}/bin/restate-server"
NATS_SERVERS = RABBITMQ_NODES = 3
RABBITMQ = Path("/usr/lib/rabbitmq/bin/rabbitmq-server")  # The one on the PATH changes the user.
POSTGRES_FOLDERS = "/usr/lib/postgresql/*/bin"


class Server(Protocol):
    """One started server."""

    url: str

    async def start(self) -> None: ...
    async def stop(self) -> None: ...
    def pids(self) -> list[int]: ...


class Redis:
    """One Redis server that acknowledges a write after an fsync of its append-only file."""

    def __init__(self, folder: Path, program: str, env: Mapping[str, str]) -> None:
        (port,) = free_ports(1)
        self.url = f"redis://127.0.0.1:{port}/0"
        self._port = port
        argv = [program, "--bind", "127.0.0.1", "--port", str(port), "--dir", str(folder)]
        argv += ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
        self._process = Process("redis", argv, folder, {**os.environ, **env})

    async def start(self) -> None:
        await self._process.start()
        await _listening(self._process, self._port)

    async def stop(self) -> None:
        await self._process.end(signal.SIGKILL)

    def pids(self) -> list[int]:
        return [self._process.pid]


class Postgres:
    """One PostgreSQL cluster as initdb makes it; fsync and synchronous_commit are on by default."""

    def __init__(self, folder: Path) -> None:
        (port,) = free_ports(1)
        self.url = f"postgresql://peers@127.0.0.1:{port}/postgres"
        self._folder, self._port = folder, port
        self._as_user = as_unprivileged()
        argv = [*self._as_user, str(_found("postgres")), "-D", str(folder / "data")]
        argv += ["-p", str(port), "-h", "127.0.0.1", "-k", ""]
        self._process = Process("postgres", argv, folder, os.environ)

    async def start(self) -> None:
        if self._as_user:
            shutil.chown(self._folder, _unprivileged_user())
        argv = [*self._as_user, str(_found("initdb")), "-D", str(self._folder / "data")]
        argv += ["-U", "peers", "-A", "trust", "-E", "UTF8", "--locale=C", "--no-sync"]
        made = await asyncio.create_subprocess_exec(
            *argv, stdout=subprocess.DEVNULL, cwd=self._folder
        )
        if await made.wait() != 0:
            raise RuntimeError("initdb failed")
        await self._process.start()
        await _listening(self._process, self._port)

    async def stop(self) -> None:
        await self._process.end(signal.SIGINT)  # a fast shutdown: it does not wait for clients

    def pids(self) -> list[int]:
        return [self._process.pid]


class Nats:
    """A cluster of three servers, two of which have a message before it is acknowledged.

    They sync every two minutes, which is the default. Debian's release cannot sync before it
    responds, and forcing that with `chattr +S` costs ten times more than later releases need.
    """

    def __init__(self, folder: Path) -> None:
        ports, routes = free_ports(NATS_SERVERS), free_ports(NATS_SERVERS)
        self.url = ",".join(f"nats://127.0.0.1:{port}" for port in ports)
        self._ports = ports
        others = ", ".join(f"nats://127.0.0.1:{port}" for port in routes)
        self._processes = []
        for number, (port, route) in enumerate(zip(ports, routes, strict=True), 1):
            config = folder / f"{number}.conf"
            config.write_text(
                f"server_name: n{number}\nlisten: 127.0.0.1:{port}\n"
                f'jetstream {{ store_dir: "{folder / str(number)}" }}\n'
                f"cluster {{ name: peers, listen: 127.0.0.1:{route}, routes: [{others}] }}\n"
            )
            argv = ["nats-server", "--config", str(config)]
            self._processes.append(Process(f"nats-{number}", argv, folder, os.environ))

    async def start(self) -> None:
        for process in self._processes:
            await process.start()
        for process, port in zip(self._processes, self._ports, strict=True):
            await _listening(process, port)

    async def stop(self) -> None:
        await asyncio.gather(*(process.end(signal.SIGKILL) for process in self._processes))

    def pids(self) -> list[int]:
        return [process.pid for process in self._processes]


class RabbitMq:
    """A cluster of three nodes. A quorum queue confirms a message once two have synced it."""

    def __init__(self, folder: Path, env: Mapping[str, str]) -> None:
        mapper, *ports = free_ports(1 + 2 * RABBITMQ_NODES)
        self._ports = [mapper, *ports[:RABBITMQ_NODES]]
        self.url = f"amqp://guest:guest@127.0.0.1:{ports[0]}//"
        shared = {**os.environ, **env, "HOME": str(folder), "ERL_EPMD_PORT": str(mapper)}
        self._processes = [Process("epmd", ["epmd", "-address", "127.0.0.1"], folder, shared)]
        (folder / "plugins").write_text("[].")
        for number in range(RABBITMQ_NODES):
            config = folder / f"{number}.conf"
            config.write_text(
                f"listeners.tcp.1 = 127.0.0.1:{ports[number]}\n"
                "distribution.listener.interface = 127.0.0.1\n"
                "cluster_formation.peer_discovery_backend = classic_config\n"
                + "".join(
                    f"cluster_formation.classic_config.nodes.{n + 1} = n{n}@localhost\n"
                    for n in range(number + 1)
                )
            )
            settings = {
                "NODENAME": f"n{number}@localhost", "DIST_PORT": ports[RABBITMQ_NODES + number],
                "CONFIG_FILE": config, "MNESIA_BASE": folder / "data", "LOG_BASE": folder,
                "ENABLED_PLUGINS_FILE": folder / "plugins",
            }  # fmt: skip
            env = shared | {f"RABBITMQ_{name}": str(value) for name, value in settings.items()}
            self._processes.append(Process(f"rabbitmq-{number}", [str(RABBITMQ)], folder, env))

    async def start(self) -> None:
        for process, port in zip(self._processes, self._ports, strict=True):
            await process.start()
            await _listening(process, port, 4 * START_S)

    async def stop(self) -> None:
        await asyncio.gather(*(process.end(signal.SIGKILL) for process in self._processes))

    def pids(self) -> list[int]:
        return [process.pid for process in self._processes]


class Restate:
    """One Restate node with its default durability. `url` lists ingress, admin API and worker."""

    def __init__(self, folder: Path) -> None:
        ingress, admin, worker, node = free_ports(4)
        self.url = ",".join(f"http://127.0.0.1:{port}" for port in (ingress, admin, worker))
        self._ports = (ingress, admin)
        config = folder / "restate.toml"
        config.write_text(
            f'base-dir = "{folder / "data"}"\nlisten-mode = "tcp"\nbind-ip = "127.0.0.1"\n'
            f'bind-port = {node}\nadvertised-host = "127.0.0.1"\n'
            'log-filter = "warn"\ndisable-telemetry = true\n'
            f'[ingress]\nbind-address = "127.0.0.1:{ingress}"\n'
            f'[admin]\nbind-address = "127.0.0.1:{admin}"\n'
        )
        argv = [str(RESTATE), "--config-file", str(config)]
        self._process = Process("restate", argv, folder, os.environ)

    async def start(self) -> None:
        await self._process.start()
        for port in self._ports:
            await _listening(self._process, port)

    async def stop(self) -> None:
        await self._process.end(signal.SIGKILL)

    def pids(self) -> list[int]:
        return [self._process.pid]


def make(peer: Peer, folder: Path) -> Server:
    kind, env = peer.server, {**peer.env, **disk.slowed(folder, peer.sync_delay_ms)}
    if kind.startswith("quorate"):
        nodes = 3 if peer.is_replicated else 1
        env["PYTHONPATH"] = os.pathsep.join(map(str, (peer.code, *peer.python_path)))
        return Quorate(folder, nodes, has_tls=kind == "quorate-tls", env=env, code=peer.code)
    if kind == "rabbitmq":
        return RabbitMq(folder, env)
    if kind.startswith("redis"):
        return Redis(folder, program(kind), env)
    assert not peer.sync_delay_ms, f"the syncs of {kind} cannot be delayed"
    others: dict[str, Callable[[Path], Server]] = {
        "postgres": Postgres, "nats": Nats, "restate": Restate,
    }  # fmt: skip
    return others[kind](folder)


async def leader_first(server: Server) -> list[int]:
    """The process ids of the server's nodes. The first one is the leader's."""
    if isinstance(server, Quorate):
        return await server.leader_first()
    if isinstance(server, RabbitMq):
        # A queue's leader is the node on which it was declared, and all clients use the first node.
        return server.pids()[-RABBITMQ_NODES:]
    return server.pids()


def program(kind: str) -> str:
    return {
        "redis": "redis-server", "redis-8": str(REDIS_8), "nats": "nats-server",
        "postgres": str(postgres_program("postgres")), "restate": str(RESTATE),
    }[kind]  # fmt: skip


@cache
def release(kind: str) -> str:
    """The major and minor version that the server reports."""
    if kind == "rabbitmq":  # It has no such flag, but its folder is named after the release.
        return re.findall(r"\d+\.\d+", str(RABBITMQ.resolve()))[0]
    done = subprocess.run([program(kind), "--version"], capture_output=True, text=True, check=True)
    found = re.search(r"\d+\.\d+", done.stdout)
    return found[0] if found else ""


def postgres_program(name: str) -> Path | None:
    """Find a PostgreSQL program on the PATH, or else in Debian's folder of the newest version."""
    on_path = shutil.which(name)
    packaged = sorted(Path("/").glob(f"{POSTGRES_FOLDERS[1:]}/{name}"))
    return Path(on_path).resolve() if on_path else next(reversed(packaged), None)


def _found(name: str) -> Path:
    program = postgres_program(name)
    assert program is not None, f"{name} is missing; see --check"
    return program


def as_unprivileged() -> Sequence[str]:
    """Return the command prefix that drops root privileges, or () if this process is not root."""
    if os.geteuid() != 0:
        return ()
    user = _unprivileged_user()
    return ("setpriv", "--reuid", user, "--regid", user, "--clear-groups", "--")


def _unprivileged_user() -> str:
    names = {entry.pw_name for entry in pwd.getpwall()}
    return "postgres" if "postgres" in names else "nobody"


async def _listening(process: Process, port: int, seconds: float = START_S) -> None:
    """Wait until the port accepts connections. Fail if the process exits first."""
    async with asyncio.timeout(seconds):
        while True:
            process.check_running()
            try:
                _, writer = await asyncio.open_connection("127.0.0.1", port)
            except OSError:
                await asyncio.sleep(0.02)
            else:
                writer.close()
                return
