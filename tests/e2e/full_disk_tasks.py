"""An application whose task writes a file. With REPORT=/dev/full, the disk is full."""

from __future__ import annotations

import os
import time
from pathlib import Path

from quorate import Scheduler

app = Scheduler(name="shop")


@app.task()
def export() -> None:
    Path(os.environ.get("REPORT", os.devnull)).write_text("report")
    time.sleep(float(os.environ["EXPORT_SECONDS"]))
