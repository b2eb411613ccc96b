import ledger
from redis import Redis
from rq import Queue, Retry

WORKER = f"rq worker --url {ledger.REDIS}"
DEFAULTS = {"timeout": Queue.DEFAULT_TIMEOUT}
JOBS = {
    "default": (ledger.fail, {}),
    "retries": (ledger.fail, {"retry": Retry(max=2)}),
    "timeout": (ledger.sleep, {"job_timeout": 1}),
    "timeout_with_retries": (ledger.sleep, {"job_timeout": 1, "retry": Retry(max=2)}),
    "shutdown": (ledger.sleep, {}),
}


def enqueue(case):
    function, options = JOBS[case]
    Queue(connection=Redis.from_url(ledger.REDIS)).enqueue(function, case, **options)
