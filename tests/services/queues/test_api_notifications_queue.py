"""Alert notifications are no part of an application's queue `notifications`."""

from api_fakes import Api

from cluster.machine import snapshot
from cluster.machine.commands import JobGroup, SubmitJobs
from cluster.machine.invariants import check_invariants
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.queues.rows import NOTIFICATION_LANE

QUEUE, TASK = NOTIFICATION_LANE


async def test_notifications_use_up_no_limit_of_the_queue(api: Api) -> None:
    await api("PATCH", f"/v1/queues/{QUEUE}", {"concurrency": 1, "jobs_max": 2})
    await api.node.proposer.propose(SubmitJobs([JobGroup(JobSpec(TASK, QUEUE), [b"1"] * 5)]))
    offer = {"queues": [QUEUE], "speaks": [], "slots": 2}

    async def take(task: str) -> int:
        worker_id = (await api("POST", "/v1/workers", {**offer, "tasks": [task]})).json["worker_id"]
        polled = await api("POST", f"/v1/workers/{worker_id}/poll", {"wait": 1, "max": 2})
        return len(polled.json["jobs"])

    assert await take(TASK) == 2
    answers = [await api("POST", "/v1/jobs", {"name": "push", "queue": QUEUE}) for _ in range(3)]
    assert ["job_id" in each.json for each in answers] == [True, True, False]
    assert await take("push") == 1
    check_invariants(api.node.raft.state)
    check_invariants(snapshot.load(snapshot.dump(api.node.raft.state)))


async def test_a_cancel_by_queue_takes_notifications_only_if_it_names_them(api: Api) -> None:
    await api.node.proposer.propose(SubmitJobs([JobGroup(JobSpec(TASK, QUEUE), [b"1"] * 2)]))
    job_id = await api.submit(queue=QUEUE)
    cancelled = await api("POST", "/v1/jobs/cancel", {"filter": {"queue": QUEUE}})
    assert [each["id"] for each in cancelled.json["items"]] == [job_id]
    cancelled = await api("POST", "/v1/jobs/cancel", {"filter": {"queue": QUEUE, "name": TASK}})
    assert len(cancelled.json["items"]) == 2
