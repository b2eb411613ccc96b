"""The scenarios of splits. Each raises if a promise is broken, and returns what it measured."""

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import pairwise, product

import aiohttp

from chaos.live.processes import NodeChild
from chaos.live.splits.world import Tenant, World, until
from chaos.live.templates import cpu_seconds
from quorate.clients.job_request_builder import job_request
from quorate.errors import Conflict
from quorate.worker.large_file_garbage_collection import StoreSweeper

Figures = dict[str, float]

PENDING, BATCH = 100_000, 5_000
LARGE_BYTES = 2 << 20
HOOK_TOKEN = "a token of the sender"
CPU_SECONDS = 20.0
PAUSES = {
    **dict.fromkeys(("moved_submit_pause_s", "moved_start_pause_s"), 5.0),
    **dict.fromkeys(("others_submit_pause_s", "others_start_pause_s"), 1.0),
}
LIMITS = {**PAUSES, "cpu_ratio": 1.1, "revocation_s": 2.0}


async def require_one_owner(world: World, tenant: Tenant, source: str, into: str) -> None:
    """Check that only `into` has the tenant's work, and that `home` names it as the owner."""
    for cell in (source, into):
        listed = (await world.ask(cell, "/v1/queues"))["items"]
        names = {row["name"].partition(".")[0] for row in listed if "." in row["name"]}
        assert (tenant.name in names) == (cell == into), f"{cell} has the queues of {names}"
        assert cell == source or names == {tenant.name}, f"{cell} has the queues of {names}"

    async def is_placed() -> bool:
        rows = await world.admin.cells.placements()
        return (tenant.name, into) in {(row.tenant, row.cell) for row in rows}

    await until("home to know the tenant's cell", is_placed)


async def _park(tenant: Tenant, count: int) -> None:
    for first in range(0, count, BATCH):
        numbers = range(first, min(first + BATCH, count))
        requests = [job_request("mark", str(n), {"queue": "parked"}) for n in numbers]
        await tenant.client.submit_many(requests)


async def _pending(tenant: Tenant) -> int:
    return int((await tenant.client.transport.json("GET", "/v1/queues/parked"))["ready"])


async def _require_each_second_once(tenant: Tenant) -> int:
    """Check that the schedule `tick` has started one job for every second."""
    await tenant.client.schedules.pause("tick")
    found = await tenant.client.transport.json("GET", "/v1/schedules/tick/runs?limit=500")
    times = sorted(row["nominal_at"] for row in found["items"] if row.get("job_id"))
    assert not [at for at, n in Counter(times).items() if n > 1], "an occurrence ran twice"
    seconds = [int(at[14:16]) * 60 + int(at[17:19]) for at in times]
    assert {(b - a) % 3600 for a, b in pairwise(seconds)} == {1}, (
        f"occurrences are missing: {times}"
    )
    await until("the last tick", lambda: len(tenant.starts("tick")) >= len(times))
    assert len(tenant.starts("tick")) == len(times), "a tick ran twice"
    return len(times)


async def one_address(world: World) -> Figures:
    """Two cells serve workers and clients that know only `home`, and one outlives the other. A lone
    cluster carries the same load at the same time, for a comparison of CPU time."""
    async with world.another("lone") as lone:
        await asyncio.gather(world.start_home(1), lone.start_home(1))
        await world.add_cell("c2")
        red, blue = await world.tenant("red", "c2"), await world.tenant("blue")
        twin = await lone.tenant("red")
        await asyncio.gather(world.hire(red), world.hire(blue), lone.hire(twin))
        await asyncio.gather(*(world.submit_apart(each, "home", 20) for each in (red, blue)))
        for tenant in (red, twin):
            tenant.begin_load(world.rate)
        await until("a direct route", lambda: red.client.transport.node == world.urls("c2"))
        in_cell, alone = await asyncio.gather(
            _cpu_per_job(world.cells["c2"][0], red), _cpu_per_job(lone.cells["home"][0], twin)
        )
        await twin.end_load()
    began = time.monotonic()
    await world.kill(world.cells["home"])
    await world.submit_apart(red, "c2", 20)
    await asyncio.sleep(5)
    pauses = red.longest_pauses_s(began, time.monotonic())
    await red.end_load()
    await world.cells["home"][0].start()
    await blue.flowing()
    world.require_quiet_logs()
    return {
        **dict(zip(("others_submit_pause_s", "others_start_pause_s"), pauses, strict=True)),
        "cpu_us": in_cell * 1e6,
        "cpu_ratio": in_cell / alone,
    }


async def _cpu_per_job(node: NodeChild, tenant: Tenant) -> float:
    before_s, jobs = cpu_seconds(node.pid), len(tenant.acks)
    await asyncio.sleep(CPU_SECONDS)
    return (cpu_seconds(node.pid) - before_s) / (len(tenant.acks) - jobs)


async def under_load(world: World) -> Figures:
    """Split with many pending jobs, a running job, a sleeping function, a lock and a schedule."""
    await world.start_home(1)
    red, blue = await world.tenant("red"), await world.tenant("blue")
    await asyncio.gather(world.hire(red), world.hire(blue), _park(red, PENDING), _park(blue, BATCH))
    release = world.folder / "release"
    running, sleeping = (
        await red.client.submit("hold", str(release)),
        await red.client.submit("nap"),
    )
    await until("both jobs to start", lambda: red.starts("hold") and red.starts("nap"))
    results = asyncio.gather(running.result(), sleeping.result())
    lock = await red.client.locks.acquire("ledger", "ann", ttl=600)
    await world.start_nodes("c2", 1, joins="home")
    await red.client.schedules.create("tick", every=1, id="tick", overlap="allow_all")
    for tenant in (red, blue):
        tenant.begin_load(world.rate)
    command = await world.begin_split("home", "c2", red)
    await until(
        "the cell's registration", lambda: "registering" in world.cells["home"][0].log_text()
    )
    began = time.monotonic()
    await world.finish(command)
    await red.flowing()
    await asyncio.sleep(2)
    ended = time.monotonic()
    await require_one_owner(world, red, "home", "c2")
    assert (await _pending(red), await _pending(blue)) == (PENDING, BATCH)
    release.touch()
    await red.client.transport.json("POST", "/v1/events/wake", {"payload": "rested"})
    assert await asyncio.wait_for(results, 60) == [1, "rested"]
    assert len(red.starts("hold")) == len(red.starts("nap")) == 1
    try:
        await red.client.locks.acquire("ledger", "bob")
    except Conflict:
        await red.client.locks.release("ledger", "ann")
    else:
        raise AssertionError("the lock was lost")
    assert (await red.client.locks.acquire("ledger", "bob")).fence > lock.fence
    ticks = await _require_each_second_once(red)
    await asyncio.gather(red.end_load(), blue.end_load())
    world.require_quiet_logs()
    pauses = (*red.longest_pauses_s(began, ended), *blue.longest_pauses_s(began, ended))
    return {**dict(zip(PAUSES, pauses, strict=True)), "ticks": ticks, "jobs": len(red.acks)}


# What the logs show when a split has reached each step.
STEPS = {
    "copying": ("old", "The split waits: The node"),
    "handover": ("old", "is registering the cell"),
    "founding": ("new", "founding the cell"),
    "ending": ("new", "serving https"),
}
CRASHES = [*product(("leader", "learner"), STEPS)]


async def crashes(world: World) -> Figures:
    """At each step, kill the command together with the old cell's leader or with a new node."""
    await world.start_home(3)
    blue = await world.tenant("blue")
    tenants = [await world.tenant(f"t{number}") for number in range(len(CRASHES))]
    await world.hire(blue)
    blue.begin_load(world.rate / 5)
    for tenant, (victim, step) in zip(tenants, CRASHES, strict=True):
        await _crash_once(world, tenant, victim, step)
    await blue.end_load()
    world.require_quiet_logs()
    return {"splits": len(CRASHES), "jobs": sum(len(each.acks) for each in (blue, *tenants))}


async def _crash_once(world: World, tenant: Tenant, victim: str, step: str) -> None:
    into, size = f"{victim}-{step}", 3 if step == "founding" else 1
    await world.hire(tenant)
    await _park(tenant, 1_000)
    new = await world.start_nodes(into, size, joins="home")
    tenant.begin_load(world.rate / 2)
    side, text = STEPS[step]
    watched = world.cells["home"] if side == "old" else new[:1]

    def mentions() -> int:
        return sum(node.log_text().count(text) for node in watched)

    before, leader = mentions() + (step == "ending"), await world.leader()
    command = await world.begin_split("home", into, tenant)
    await until(f"the step {step}", lambda: mentions() > before, 0.005)
    node = leader if victim == "leader" else new[0]
    await world.kill([node, command])
    await asyncio.sleep(1.0)
    await node.start()
    await world.split("home", into, tenant)
    await tenant.flowing()
    await tenant.end_load()
    await require_one_owner(world, tenant, "home", into)
    assert await _pending(tenant) == 1_000
    assert len((await world.admin.cluster(consistency="leader"))["members"]) == 3
    await world.kill([*new, world.workers[tenant.name]])
    print(f"  killed the {victim} at the step {step}: {len(tenant.acks)} jobs ran once", flush=True)


async def _call_hook(world: World, tenant: Tenant) -> None:
    url = f"{world.cells['home'][0].url}/v1/hooks/{tenant.name}.orders"
    before, headers = len(tenant.starts("hooked")), {"X-Gitlab-Token": HOOK_TOKEN}
    async with aiohttp.ClientSession() as session:
        body = {"number": before}
        async with session.post(url, json=body, headers=headers) as answer:
            assert answer.status < 300, await answer.text()
    await until("the webhook's job", lambda: len(tenant.starts("hooked")) > before)


async def afterwards(world: World) -> Figures:
    """Split twice in a row and sweep the store. Keys, history, outputs and webhooks still work."""
    await world.start_home(1)
    red, blue = await world.tenant("red"), await world.tenant("blue")
    await asyncio.gather(world.hire(red), world.hire(blue))
    hook = {"sender": "token", "secret": HOOK_TOKEN, "job": {"name": "hooked"}}
    await red.client.transport.json("PUT", "/v1/hooks/orders", hook)
    await _call_hook(world, red)
    large = await red.client.submit("large", LARGE_BYTES)
    assert len(await large.result()) == LARGE_BYTES
    files = [path for path in (world.folder / "outputs").rglob("*") if path.is_file()]
    assert files, "the large output is not in the store"

    async def submit_with_key() -> str:
        body, headers = b'{"name":"mark","payload":"keyed"}', {"Idempotency-Key": "order-1"}
        answer = await red.client.transport.request("POST", "/v1/jobs", body, headers=headers)
        return str(answer.json()["job_id"])

    first = await submit_with_key()
    await red.client.handle(first).result()
    marks = {(await world.admin.transport.json("GET", "/v1/store"))["cleans"]}
    for source, into, tenants in (("home", "c2", (red, blue)), ("c2", "c3", (red,))):
        await world.start_nodes(into, 1, joins=source)
        await world.split(source, into, *tenants)
        await asyncio.gather(red.flowing(), blue.flowing())
        for cell in (source, into):
            admin = await world.client(f"{world.admin_key}@{cell}", cell)
            cleans = (await admin.transport.json("GET", "/v1/store"))["cleans"]
            assert cleans not in marks, f"{cell} would clean up files from before the split"
            marks.add(cleans)
            with suppress(Conflict):  # A worker of the tenant may hold the sweep's lock.
                await StoreSweeper(admin.transport, admin.large_outputs).sweep()
        assert all(path.exists() for path in files), "a sweep has deleted a large output"
        assert len(await red.client.handle(large.id).result()) == LARGE_BYTES
        assert await submit_with_key() == first and len(red.starts("keyed")) == 1
        assert await red.client.handle(first).result() == "keyed"
        assert (await world.admin.jobs.get(first)).status == "completed"
        await _call_hook(world, red)
        for path in (
            "/v1/jobs?limit=500",
            "/v1/jobs?status=completed",
            "/v1/hooks",
            "/v1/workers",
        ):
            assert "red." not in str(await world.ask(source, path)), f"{source} lists {path}"
    await require_one_owner(world, red, "c2", "c3")
    world.require_quiet_logs()
    return {"splits": 2}


async def _restore(world: World, node: NodeChild, backup: str, *flags: str) -> None:
    await world.kill([node])
    node.data.rename(f"{node.data}.{time.monotonic_ns()}")
    own = node.argv[node.argv.index("--listen") :]
    await world.finish(
        await world.begin("backup", "restore", backup, "--", *own, as_operator=False)
    )
    node.argv = [*node.argv, *flags]
    await node.start()


async def _revocation_s(world: World, tenant: Tenant) -> float:
    """Return how long it takes until every node refuses a revoked key."""
    made = await world.admin.access.create("brief", "admin", tenant=tenant.name)
    nodes = [node for cell in world.cells.values() for node in cell]
    async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {made.key}"}) as session:

        async def all_answer(status: int) -> bool:
            for node in nodes:
                async with session.get(f"{node.url}/v1/queues") as answer:
                    if answer.status != status:
                        return False
            return True

        await until("the new key to work", partial(all_answer, 200))
        began = time.monotonic()
        await world.admin.access.revoke(made.id)
        await until("the revoked key to fail", partial(all_answer, 401), 0.01)
        return time.monotonic() - began


async def restore(world: World) -> Figures:
    """Revoke keys after a split, and restore the old cell from backups that still have the moved
    tenant's jobs."""
    await world.start_home(1)
    red, blue = await world.tenant("red"), await world.tenant("blue")
    await _park(red, 200)
    await red.client.schedules.create("tick", every=1, id="tick", queue="parked")
    backups = [str(world.folder / name) for name in ("copying.tar", "before.tar")]
    await world.finish(await world.begin("cluster", "backup", backups[1]))
    (new,) = await world.start_nodes("c2", 1, joins="home")
    await world.kill([new])
    await world.admin.cells.split("home", into="c2", tenants=["red"], members=[new.node_id])
    await world.finish(await world.begin("cluster", "backup", backups[0]))
    await new.start()
    await world.split("home", "c2", red)
    revocation_s = max([await _revocation_s(world, tenant) for tenant in (red, blue)])
    await world.hire(red, "default,parked")
    await until("the parked jobs", partial(_have_run, red, 200))
    await world.hire(blue, "*", key=world.admin_key)  # It would run any job that `home` has.
    for backup, flags in zip(backups, ((), ("--restore-awaits-cells",)), strict=True):
        await world.kill([new])  # Otherwise it would tell `home` of the split at once.
        await _restore(world, world.cells["home"][0], backup, *flags)
        await until("home to lead", world.leader)
        await asyncio.sleep(4)
        await new.start()
        await asyncio.gather(red.flowing(), blue.flowing())
        await require_one_owner(world, red, "home", "c2")
        assert "red." not in str(await world.ask("home", "/v1/schedules"))
        assert _have_run(red, 200), "a moved job has started again"
        assert all(start.label.startswith("job-") for start in blue.starts()), (
            "home ran a moved job"
        )
        assert len((await world.ask("c2", "/v1/schedules"))["items"]) == 1
    assert [cell.status for cell in await world.admin.cells.list()] == ["ready", "ready"]
    world.require_quiet_logs()
    return {"restores": len(backups), "revocation_s": revocation_s}


def _have_run(tenant: Tenant, count: int) -> bool:
    labels = [start.label for start in tenant.starts() if start.label.isdecimal()]
    return sorted(map(int, labels)) == [*range(count)]


SCENARIOS: dict[str, Callable[[World], Awaitable[Figures]]] = {
    each.__name__: each for each in (one_address, under_load, crashes, afterwards, restore)
}
