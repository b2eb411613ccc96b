"""Tests that the forked children of a service keep nothing of its embedded node."""

import asyncio
import os
import signal
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from chaos.live.processes import Child, free_ports
from quorate import Scheduler, embedded
from quorate.node import Settings

pytestmark = pytest.mark.real

SERVICE = """
import asyncio, multiprocessing, os, signal, socket, sys
from concurrent.futures import ProcessPoolExecutor
from quorate import Scheduler, embedded

def use_own_socket():
    own.getsockname()
    return os.getpid()

async def main():
    global own
    signals = asyncio.Queue()
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, signals.put_nowait, None)
    async with embedded(Scheduler(name="shop"), worker=False) as node:
        await node.ready(60)
        print("<ready>")
        await signals.get()
        own = socket.socket()  # It may get the descriptor of a closed connection.
        pool = ProcessPoolExecutor(1, multiprocessing.get_context("fork"))
        print("<child>", pool.submit(use_own_socket).result(), "</child>")
        await signals.get()
    print("<stopped>")
    await signals.get()

__import__(sys.argv[1]).run(main())
"""


async def printed(service: Child, text: str) -> None:
    while text not in service.log_text():
        assert service.is_running, service.log_text()
        await asyncio.sleep(0.05)


def connections_to(port: int, pid: int) -> list[str]:
    """Returns the process's TCP sockets that are connected to this port. It needs Linux."""
    own = {str(link.readlink()) for link in Path(f"/proc/{pid}/fd").iterdir()}
    rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines()[1:])
    return [row[1] for row in rows if row[2][-4:] == f"{port:04X}" and f"socket:[{row[9]}]" in own]


@pytest.mark.parametrize(
    ("loop", "is_killed"),
    [("uvloop", True), ("asyncio", False)],
)
async def test_a_pools_child_keeps_no_port_connection_or_lock(
    tmp_path: Path, loop: str, is_killed: bool
) -> None:
    ports = sorted(free_ports(4))  # The node with the smaller address dials the other.
    listen, peer, http, peer_http = (f"127.0.0.1:{port}" for port in ports)
    own = Settings(data=tmp_path / "own", listen=listen, http=http, peers=(peer,))
    other = Settings(data=tmp_path / "other", listen=peer, http=peer_http, peers=(listen,))
    env = {"DATA": str(own.data), "LISTEN": listen, "HTTP": http, "PEERS": peer}
    env = {f"QUORATE_{name}": value for name, value in env.items()}
    service = Child("service", [sys.executable, "-c", SERVICE, loop], tmp_path, env)
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(
            embedded(Scheduler(name="shop"), settings=other, worker=False)
        )
        await service.start()
        stack.push_async_callback(service.kill)
        await printed(service, "<ready>")
        reader, writer = await asyncio.open_connection("127.0.0.1", ports[2])
        stack.callback(writer.close)
        writer.write(f"GET /livez HTTP/1.1\r\nHost: {http}\r\n\r\n".encode())
        await reader.readline()
        service.signal(signal.SIGUSR1)
        await printed(service, "</child>")
        child = int(service.log_text().partition("<child>")[2].split()[0])
        stack.callback(os.kill, child, signal.SIGKILL)
        if is_killed:
            await service.kill()
        else:
            service.signal(signal.SIGUSR1)
            await printed(service, "<stopped>")
        async with embedded(Scheduler(name="shop"), settings=own, worker=False) as successor:
            await successor.ready(60)
        await asyncio.wait_for(reader.read(), 30)  # The old connection has ended.
        if sys.platform == "linux":
            assert connections_to(ports[1], child) == []
