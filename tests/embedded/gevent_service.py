"""A Flask service with an embedded node, for `gunicorn -k gevent`."""

import os
import subprocess
from typing import Any

import gevent
from flask import Flask

from quorate import Scheduler, embedded

app = Scheduler(name="shop")
service = Flask(__name__)


@app.task()
def double(number: int) -> int:
    return 2 * number


@app.task(max_retries=0)
def delegate(number: int) -> int:
    """Uses the client whose idle connections a request has opened in another thread."""
    return double.submit_sync(number).result(timeout=30)


node = embedded(app).start()


@service.get("/health")
def health() -> dict[str, Any]:
    return {
        "pid": os.getpid(),
        "url": node.url,
        "failure": node.failure,
        "carries": bool(node.node),
    }


@service.post("/double/<int:number>")
def submit(number: int) -> dict[str, Any]:
    for call in [gevent.spawn(double.submit_sync, each) for each in range(3)]:
        call.get()
    handle = delegate.submit_sync(number, key=str(number))
    return {"id": handle.id, "result": handle.result(timeout=30)}


@service.post("/program")
def run_program() -> dict[str, Any]:
    """From here on, gevent collects the exit status of every child of this process."""
    return {"code": subprocess.call(["true"])}
