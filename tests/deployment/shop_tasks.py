"""The application on the hosts, as /opt/app/tasks.py. As a program, it submits numbered jobs."""

import sys
import time
from pathlib import Path

from quorate import Scheduler

app = Scheduler(name="shop", retry_seconds=60)


@app.task()
def record(number: int) -> None:
    cache = Path.home() / ".cache" / "shop"
    cache.mkdir(parents=True, exist_ok=True)
    (cache / "latest").write_text(str(number))
    time.sleep(0.3)
    with Path("media/ledger").open("a") as ledger:
        ledger.write(f"{number}\n")


if __name__ == "__main__":
    number = int(sys.argv[1])
    while not Path("/root/enough").exists() and number < 10_000:
        record.submit_sync(number)
        number += 1
        time.sleep(0.1)
    print(number)
