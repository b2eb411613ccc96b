"""An application whose tasks can freeze and crash their worker. With SLIM=1, it lacks billing."""

import os
import time
from pathlib import Path
from typing import Any

from quorate import Scheduler

app = Scheduler(name="shop")


@app.task()
async def echo(text: str) -> str:
    return text


@app.task()
async def block(until_file: str) -> None:
    while not Path(until_file).exists():
        time.sleep(0.1)  # noqa: ASYNC251


@app.task(max_retries=100)
async def crash() -> None:
    os._exit(1)


if not os.environ.get("SLIM"):

    @app.every("2s", id="invoices")
    @app.task()
    async def invoice() -> None: ...

    @app.on("paid", id="receipts")
    @app.task()
    async def receipt(event: str, body: Any) -> None: ...
