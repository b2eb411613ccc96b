"""The tasks of `chaos.live.shop`, which log each payment and page that they process."""

import os
import time
from pathlib import Path
from typing import Any

from quorate import Context, Scheduler

app = Scheduler(name="shop")
BOOK = Path(os.environ.get("SHOP_BOOK", "shop.txt"))
PAUSE_S = 0.002


def note(*words: object) -> None:
    """Appends one line atomically."""
    with BOOK.open("ab", buffering=0) as book:
        book.write(f"{' '.join(map(str, words))}\n".encode())


@app.task(kind="thread")
def pay(event: str, body: dict[str, Any], ctx: Context) -> None:
    """Takes long enough to reveal an overlap with the same customer's next payment."""
    note("begin", body["customer"], body["id"], ctx.job_id)
    time.sleep(PAUSE_S)
    note("end", body["customer"], body["id"], ctx.job_id)


@app.on("page:*", key="id", on_conflict="after", delay="200ms", delay_max="2s")
@app.task(kind="thread")
def index(event: str, body: dict[str, Any]) -> None:
    note("index", body["id"], body["version"])
