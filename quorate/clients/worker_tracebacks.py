"""Shows the caller of a failed job where the job has failed.

The worker ends the attempt's log with the traceback, and masks secrets in it. The caller gets that
text as the `__cause__` of its own exception, as with `concurrent.futures`.
"""

import re
from contextlib import suppress

from ..errors import QuorateError, WorkflowFailed
from ..wire.jobs import JobView, Logs
from ..wire.parsing.logged_tracebacks import last_traceback
from ..wire.workflows import WorkflowView
from .connection.url_paths import path_of
from .response_types import read
from .transport import Transport

CHARACTERS_MAX = 4_000  # A caller that fails too must keep room in its log for its own frames.


class WorkerTraceback(Exception):
    """The traceback of a job's last attempt, as text."""


async def worker_traceback(
    transport: Transport, job_id: str, attempt: int, error_type: str | None
) -> WorkerTraceback | None:
    """Returns None if the attempt has left no traceback, or the caller cannot read the log."""
    if not (attempt and error_type):
        return None
    with suppress(QuorateError):
        response = await transport.request("GET", path_of("jobs", job_id, "logs"))
        logs = {entry.attempt: entry.text for entry in read(response.body, Logs, "GET").items}
        text = last_traceback(logs.get(attempt, "")).rstrip()[-CHARACTERS_MAX:]
        # The job may have logged an unrelated exception, and then have failed without one.
        if re.search(rf"\b{re.escape(error_type)}(:|$)", text, flags=re.MULTILINE):
            return WorkerTraceback(f"job {job_id} failed with {error_type} on its worker\n{text}")
    return None


async def failure_of_workflow(transport: Transport, workflow: WorkflowView) -> WorkflowFailed:
    """Returns the error of the step that has failed the workflow, or of its first item."""
    failed = [step for step in workflow.steps if step.status == "failed"]
    named = [step for step in failed if f"step {step.id} " in (workflow.reason or "")]
    step = next(iter(named), None)
    job_id = None
    if step is not None:
        job_id = step.errors[0].job_id if step.errors else step.job_id
    message = workflow.reason or f"workflow {workflow.id} failed"
    error = WorkflowFailed(message, workflow.id, job_id=job_id)
    if job_id is None:
        return error
    with suppress(QuorateError):  # The history may have dropped the job.
        job = read((await transport.request("GET", path_of("jobs", job_id))).body, JobView, "GET")
        error.error_type = job.error_type
        error.attempt = job.attempt
        error.__cause__ = await worker_traceback(transport, job_id, job.attempt, job.error_type)
    return error
