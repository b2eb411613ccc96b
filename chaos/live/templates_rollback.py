"""Rolls back a bad template version while 20,000 jobs wait and 400 have failed, and kills the
leader during the rollback.

    python -m chaos.live.templates_rollback
    python -m chaos.live.templates_rollback --jobs 2000 --failed 40 --calm

The exit code is 1 if a job is lost, runs twice or runs both versions, or if the bad one continues.
"""

import argparse
import asyncio
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

from chaos.live.processes import LocalCluster
from chaos.live.programs.report_tasks import NOTES_VARIABLE
from quorate import Client
from quorate.wire.templates import ActivatedTemplate

APP = "chaos.live.programs.report_tasks:app"
PATIENCE_S = 600.0
AT_ONCE = 100
START_S = 1.0  # no job of the bad version may start this long after the response
NAME = "report"
PARAMETERS = {"number": {"type": "integer"}}


def release(task: str, **payload: Any) -> dict[str, Any]:
    job = {"name": task, "payload": payload, "max_retries": 0}
    return {"job": job, "parameters": PARAMETERS}


async def submit_all(client: Client, count: int) -> None:
    numbers = iter(range(count))

    async def some() -> None:
        for number in numbers:
            await client.templates.submit(NAME, {"number": number}, key=f"n{number}")

    await asyncio.gather(*(some() for _ in range(AT_ONCE)))


async def take_back(cluster: LocalCluster, client: Client, *, calm: bool) -> ActivatedTemplate:
    """Rolls back with one request, which the client retries when the leader is killed."""
    undo = client.templates.activate(
        NAME, 1, reason="fails since nine", pending=True, replay_failed=True, if_version=2
    )
    going = asyncio.create_task(undo)
    while not calm and not going.done():
        page = await cluster.get(f"/v1/jobs?status=pending&limit=1&tag=template:{NAME}@1")
        if page["items"]:
            await (await cluster.leader()).kill()
            break
    return await going


def judge(notes: list[list[str]], jobs: int, failed: int, answered_s: float) -> list[str]:
    """Checks the tasks' notes, and returns the violations."""
    good = Counter(int(number) for name, number, _ in notes if name == "good")
    bad = Counter(int(number) for name, number, _ in notes if name == "bad")
    late = sum(name == "bad" and float(at) > answered_s + START_S for name, _, at in notes)
    wrong = {
        "lost": sum(not good[n] and not bad[n] for n in range(jobs)),
        "not replayed": sum(not good[n] for n in range(failed)),
        "ran both versions": sum(bool(good[n] and bad[n]) for n in range(failed, jobs)),
        "done twice": sum(times > 1 for times in good.values()),
        f"started the bad version over {START_S:g} s after the rollback": late,
    }
    return [f"{count} {what}" for what, count in wrong.items() if count]


async def play(folder: Path, jobs: int, failed: int, *, calm: bool) -> bool:
    notes = folder / "notes"
    notes.touch()
    env = {NOTES_VARIABLE: str(notes)}
    async with (
        LocalCluster(folder / "cluster", env=env) as cluster,
        Client(cluster.urls, retry_seconds=60) as client,
    ):
        await client.templates.set(NAME, **release("report", number={"$param": "number"}))
        bad = release("reprot", page={"$param": "number"}, fails=failed)
        await client.templates.set(NAME, **bad)
        await submit_all(client, jobs)
        await cluster.worker("w1", APP, slots=10)

        async def has_failed() -> bool:
            return (await cluster.jobs())["failed"] >= failed

        await cluster.until(has_failed, f"{failed} jobs to fail", PATIENCE_S)
        began_s = time.time()
        told = await take_back(cluster, client, calm=calm)
        answered_s = time.time()
        await cluster.start_nodes()
        counts = await cluster.finished(PATIENCE_S)
    lines = [line.split() for line in notes.read_text().splitlines()]
    wrong = judge(lines, jobs, failed, answered_s)
    if counts["completed"] != jobs or told.left_count:
        wrong.append(f"{counts} at the end, {told.left_count} left alone")
    last_s = max(float(at) for name, _, at in lines if name == "bad") - began_s
    print(
        f"{'FAILED' if wrong else 'CLEAN '} {jobs} jobs, {failed} had failed: taken back in "
        f"{answered_s - began_s:.1f} s, the last bad start after {last_s:.1f} s"
    )
    print(
        f"  the {'' if calm else 'second '}leader changed {told.jobs_changed} that waited, and "
        f"{told.jobs_replayed} ran again"
    )
    for each in wrong:
        print(f"  {each}")
    return not wrong


def main() -> int:
    raw = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=raw)
    parser.add_argument("--jobs", type=int, default=20_400)
    parser.add_argument("--failed", type=int, default=400)
    parser.add_argument("--calm", action="store_true", help="do not kill the leader")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="quorate-rollback-") as text:
        return 0 if asyncio.run(play(Path(text), args.jobs, args.failed, calm=args.calm)) else 1


if __name__ == "__main__":
    sys.exit(main())
