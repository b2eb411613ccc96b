"""An operator enlarges the volumes of three full nodes, one after the other."""

import asyncio
import secrets
import sys
from contextlib import AsyncExitStack, suppress

from chaos.live.processes import free_ports
from quorate import Client, QuorateError
from tests.compare.program import application, effect, scenario, set_flag, shared_file
from tests.compare.stage import Stage

app = application()

# A node whose volume reports no free space while the flag "NAME is full" is set.
NODE = """
import shutil, sys
from cluster.main import main
from tests.compare.program import flag

def disk_usage(path):
    free = 0 if flag(f"{sys.argv[1]} is full") else 3_000
    return shutil._ntuple_diskusage(4_000 << 20, (4_000 - free) << 20, free << 20)

shutil.disk_usage = disk_usage
sys.exit(main(sys.argv[2:]))
"""
HANDOVER_S = 35  # A node that has been full gets no leadership for about 20 s.


async def leader_of(client: Client) -> str:
    status = await client.transport.json("GET", "/v1/cluster?consistency=leader")
    return str(status["node_id"])


async def is_refused(client: Client) -> bool:
    try:
        await client.submit("report", {"text": secrets.token_hex(100_000)}, delay=86_400)
    except QuorateError as error:
        return error.code == "disk_full"
    return False


@scenario(real=True, lists_jobs=False, enlarged=[1, 2])
async def enlarged_followers(stage: Stage, enlarged: int) -> None:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(6)]
    apis = dict(zip(addresses[:3], addresses[3:], strict=True))
    async with AsyncExitStack() as stack:
        for name, api in apis.items():
            flags = [f"--listen={name}", f"--http={api}", f"--peers={','.join(apis)}"]
            node = await asyncio.create_subprocess_exec(
                sys.executable, "-c", NODE, name, *flags, f"--data={shared_file(name)}"
            )
            stack.push_async_callback(node.wait)
            stack.callback(node.kill)
        async with Client([*apis.values()], retry_seconds=60) as patient:
            job = await patient.submit("report", delay=86_400)
        client = await stack.enter_async_context(Client([*apis.values()], retry_seconds=3))
        leader = await leader_of(client)
        followers = [name for name in apis if name != leader]
        for name in (*followers, leader):
            set_flag(f"{name} is full")
        async with asyncio.timeout(60):
            while not await is_refused(client):  # noqa: ASYNC110
                await asyncio.sleep(0.3)
        await asyncio.sleep(8)  # All nodes fail their checks.
        for name in followers[:enlarged]:
            set_flag(f"{name} is full", False)
        with suppress(TimeoutError):
            async with asyncio.timeout(HANDOVER_S):
                while await leader_of(client) == leader:  # noqa: ASYNC110
                    await asyncio.sleep(1)
        effect("the leader has stayed", await leader_of(client) == leader)
        effect("the producer is refused", await is_refused(client))
        with stage.may_refuse("cancellation"):
            await client.jobs.cancel(job.id)
