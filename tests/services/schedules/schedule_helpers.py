"""Stores schedules and works through their runs over the API."""

from cluster.actors.schedules.scheduler import decide_launches, fire_command
from cluster.actors.workers.connection_types import AttemptError
from cluster.machine import snapshot
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.commands import CompleteJobs

X = "/v1/schedules/x"
STEPS = [
    {"id": "extract", "name": "t", "payload": {"path": "in/{{ quorate.run_date }}.csv"},
     "max_retries": 0},
    {"id": "load", "name": "t", "after": ["extract"], "max_retries": 0},
]  # fmt: skip
TIMING = {"schedule": "30 0 * * *", "timezone": "Europe/Berlin"}
NIGHTLY = {**TIMING, "workflow": {"name": "etl", "steps": STEPS}}
MARCH = {"from": "2026-03-28", "to": "2026-03-31"}  # The clocks go forward on the 29th.


def copy_of(state):
    return snapshot.load(snapshot.dump(state))


async def store(api, definition=NIGHTLY, **more):
    answer = await api("PUT", X, {**definition, **more})
    assert answer.status in (200, 201), answer
    return answer.json


async def fire(api, hours=0):
    """Lets the next occurrence come, `hours` late, and launches it as the leader would."""
    node = api.node
    row = node.raft.state.tables.schedules["x"]
    node.wall.advance(row.next_fire_ms + hours * 3_600_000 - node.wall.now_ms())
    decision = run_to_end(decide_launches(node.raft.state, row, node.wall.now_ms(), 1_000))
    await node.proposer.propose(fire_command(row, decision, ""))


async def take(worker, count=1):
    jobs = []
    while len(jobs) < count:
        jobs += await worker.take()
    assert len(jobs) == count
    return sorted(jobs, key=lambda job: job.job_id)


async def complete(api, worker, job):
    await api.node.proposer.propose(CompleteJobs(worker.id, [job.job_id], [job.attempt]))


async def fail(api, worker, job):
    await api.node.registry.fail(worker.id, [AttemptError(job.job_id, job.attempt, "E", "no")])


async def finish(api, worker, job):
    """Completes both steps of the run that `job` begins."""
    await complete(api, worker, job)
    await complete(api, worker, *await take(worker))


async def statuses(api, query=""):
    """Returns the status of each date that has run."""
    items = (await api.get(f"{X}/dates{query or '?limit=1000'}"))["items"]
    return {item["date"]: item["status"] for item in items if item["runs"]}


def day(job):
    return job.logical.texts()["run_date"]
