"""A program that uses the client that openapi-python-client generates from /openapi.json."""

import sys

from httpx import Timeout
from quorate_client import Client
from quorate_client.api.jobs import clone_job, list_jobs, submit_job
from quorate_client.api.schedules import change_schedule, put_schedule
from quorate_client.api.workflows import submit_workflow
from quorate_client.models import (
    JobAnswer,
    JobRequest,
    JobsPage,
    Problem,
    RepeatRequest,
    ScheduleChanged,
    ScheduleRequest,
    ScheduleRequestChanges,
    StepRequest,
    WorkflowRequest,
)

client = Client(base_url=sys.argv[1], timeout=Timeout(60))

ids = []
for payload in (1, None, "three"):
    job = submit_job.sync(client=client, body=JobRequest(name="nobody", payload=payload))
    assert isinstance(job, JobAnswer), job
    ids.insert(0, job.job_id)

listed: list[str] = []
cursor = ""
while True:
    page = list_jobs.sync(client=client, limit=2, cursor=cursor)
    assert isinstance(page, JobsPage), page
    listed += [each.job_id for each in page.items]
    if page.next_cursor is None:
        break
    cursor = page.next_cursor
assert listed == ids, (listed, ids)

plan = ScheduleRequest(name="nobody", schedule="0 3 * * *")
made = put_schedule.sync_detailed("python", client=client, body=plan)
assert isinstance(made.parsed, ScheduleChanged), made
version = made.headers["ETag"]
change = ScheduleRequestChanges(priority=1)
changed = change_schedule.sync("python", client=client, body=change, if_match=version)
assert isinstance(changed, ScheduleChanged) and changed.priority == 1, changed

late = change_schedule.sync("python", client=client, body=change, if_match=version)
assert isinstance(late, Problem), late
assert (late.type_, late.status) == ("urn:quorate:problem:version_mismatch", 412)

clone = clone_job.sync(ids[0], client=client, body=RepeatRequest())
assert isinstance(clone, JobAnswer) and clone.job_id not in ids, clone

steps = [StepRequest(id="each", name="nobody", each=[1, 2])]
workflow = submit_workflow.sync_detailed(client=client, body=WorkflowRequest(name="w", steps=steps))
assert workflow.status_code == 201, workflow
print("ok")
