"""An application whose task writes a file. With REPORT=/dev/full, the disk is full."""

import os
import time
from pathlib import Path

from quorate import Scheduler, SyncContext

app = Scheduler(name="shop")


def write_report() -> None:
    Path(os.environ.get("REPORT", os.devnull)).write_text("report")
    time.sleep(float(os.environ["EXPORT_SECONDS"]))


@app.task()
def export() -> None:
    write_report()


@app.task()
def export_in_a_step(ctx: SyncContext) -> None:
    ctx.run("write", write_report)
