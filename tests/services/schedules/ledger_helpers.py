"""Lets the nights of the schedule `x` pass, and reads its ledger as the API and alerts do."""

from schedule_helpers import X, complete, day, fire, take

from cluster.actors.alerts.schedule_health import failed_intervals, missed_deadline
from cluster.machine.stored.applications.rows import Application, Owned

HOUR_MS = 3_600_000


async def night(api, worker, end=complete, hours=0):
    await fire(api, hours)
    (job,) = await take(worker)
    await end(api, worker, job)
    return job


async def items(api, query=""):
    """Returns the listed intervals, oldest first, and checks that they have no gap."""
    found = (await api.get(f"{X}/dates?limit=1000{query}"))["items"][::-1]
    assert [i["interval_end"] for i in found[:-1]] == [i["interval_start"] for i in found[1:]]
    return found


async def summary(api):
    return [item["reason"] or item["status"] for item in await items(api)]


def dates_of(first, last=None):
    return {"from": day(first), "to": day(last or first)}


def later(api, hours):
    api.node.wall.advance(hours * HOUR_MS)


def failures(api):
    state = api.node.raft.state
    return failed_intervals(state, state.tables.schedules["x"], api.node.wall.now_ms())


def at_seven(api):
    state = api.node.raft.state
    return missed_deadline(state, state.tables.schedules["x"], 7 * 3600, api.node.wall.now_ms())


def own(api, stopped_ms=0):
    """Gives the schedule to an application."""
    owned = Owned("schedule", "x", "x", stopped_ms)
    api.node.raft.state.tables.applications.put(Application("shop", owned=(owned,)))
