"""Runs a long job on an external engine, and kills its worker five times and the leader twice.

    python -m chaos.live.delegated                  # Kubernetes: a server that behaves as its API
    python -m chaos.live.delegated --engine dask
    python -m chaos.live.delegated --engine ray     # with `ray` on the PATH

The engine must start the work once, the log must be complete, and the result must arrive. A
cancellation must end another job's work within ten seconds.
"""

import argparse
import asyncio
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

from chaos.live.delegated.engines import RIGS, Rig, let_programs_attach
from chaos.live.demo import Story
from chaos.live.processes import Child, LocalCluster
from quorate import Client, Handle

DEATHS = 5
LEADER_DIES_AFTER = (2, 4)  # counted in worker kills
STEPS = 400
STEP_SECONDS = 0.1  # a job of two hours would test nothing more
CANCEL_SECONDS = 10.0
END_SECONDS = 120.0

TRAINING = """
import os, time, attached
job = attached.attach()
with open(job.payload["begun"], "a") as file:
    file.write("once ")
for step in range(job.payload["steps"]):
    print("step", step)
    job.progress(step / job.payload["steps"])
    time.sleep(job.payload["seconds"])
while not os.path.exists(job.payload["begun"] + ".end"):  # until nobody is killed any more
    print("waiting")  # A worker counts as following the program once it has logged a line.
    time.sleep(0.5)
job.result({"steps": job.payload["steps"]})
"""
STUBBORN = """
import os, signal, time, attached
signal.signal(signal.SIGTERM, signal.SIG_IGN)
print("program", os.getpid(), "does not listen")
time.sleep(600)
"""


class Play:
    def __init__(self, story: Story, rig: Rig, cluster: LocalCluster, client: Client) -> None:
        self.begun = cluster.folder / "begun"
        self.story = story
        self.rig = rig
        self.cluster = cluster
        self.client = client
        self._workers = 0

    async def worker(self) -> Child:
        self._workers += 1
        return await self.cluster.worker(
            f"w{self._workers}", flags=self.rig.flags, env=self.rig.environment
        )

    async def log(self, handle: Handle[object], attempt: int = 0) -> list[str]:
        """Returns the log lines of one attempt, or of all attempts by default."""
        items = (await self.cluster.get(f"/v1/jobs/{handle.id}/logs"))["items"]
        texts = [each["text"] for each in items if attempt in (0, each["attempt"])]
        return [line for text in texts for line in text.splitlines() if line]

    async def followed(self, handle: Handle[object], worker: Child) -> None:
        """Waits until this worker has the job and has logged a line of it."""

        async def is_so() -> bool:
            view = await self.cluster.get(f"/v1/jobs/{handle.id}")
            told = await self.log(handle, view["attempt"])
            return view["worker_id"] == worker.name and bool(told)

        await self.cluster.until(is_so, f"{worker.name} to follow the work", END_SECONDS)

    async def deaths(self) -> None:
        self.story.act(
            f"{DEATHS} watchers are killed, and the leader {len(LEADER_DIES_AFTER)} times"
        )
        watcher = await self.worker()
        given = {"steps": STEPS, "seconds": STEP_SECONDS, "begun": str(self.begun)}
        job = self.rig.job(TRAINING, given)
        handle = await self.client.submit(
            self.rig.task, job, max_retries=0, timeout=END_SECONDS * 5
        )
        for number in range(1, DEATHS + 1):
            await self.followed(handle, watcher)
            watcher.signal(signal.SIGKILL)
            await watcher.wait()
            if number in LEADER_DIES_AFTER:
                leader = await self.cluster.leader()
                leader.signal(signal.SIGKILL)
                await leader.wait()
                await leader.start()
            watcher = await self.worker()
            self.story.tell(f"{watcher.name} is there instead of the one that died")
        await self.followed(handle, watcher)
        self.begun.with_suffix(".end").touch()
        view = await handle.wait(END_SECONDS + STEPS * STEP_SECONDS)
        items = (await self.cluster.get(f"/v1/jobs/{handle.id}/logs"))["items"]
        told = [line for item in items for line in item["text"].splitlines()]
        lines = [line for line in told if line.startswith("step")]
        self.story.tell(f"{view.status} in attempt {view.attempt}: {view.output}")
        self.story.check(view.output == {"steps": STEPS}, "the job's result arrived")
        self.story.check(self.begun.read_text() == "once ", "the engine started the work once")
        missing = [n for n in range(STEPS) if f"step {n}" not in lines]
        self.story.tell(f"{len(lines)} lines in {len(items)} logs, without {missing[:5]}")
        self.story.check(lines == [f"step {n}" for n in range(STEPS)], "each line is logged once")

    async def program_of(self, handle: Handle[object]) -> int:
        """Waits for the STUBBORN program to start, and returns its process id."""
        said: list[str] = []

        async def is_there() -> bool:
            said[:] = [line for line in await self.log(handle) if "does not listen" in line]
            return bool(said)

        await self.cluster.until(is_there, "the program", END_SECONDS)
        return int(said[0].split()[1])

    async def cancellation(self) -> None:
        self.story.act("a job is cancelled whose program does not listen")
        handle = await self.client.submit(self.rig.task, self.rig.job(STUBBORN, None))

        pid = await self.program_of(handle)
        begun = time.monotonic()
        await handle.cancel()
        await self.cluster.until(lambda: gone(pid), "its end", END_SECONDS)
        took = time.monotonic() - begun
        self.story.check(took < CANCEL_SECONDS, f"it has ended after {took:.1f} s")
        self.story.check((await handle.wait(30)).status == "cancelled", "the job is cancelled")

    async def orphan(self) -> None:
        self.story.act("a watcher is killed, and its job cancelled before another one has it")
        for worker in self.cluster.workers:
            if worker.is_running:
                await worker.stop()
        watcher = await self.worker()
        handle = await self.client.submit(self.rig.task, self.rig.job(STUBBORN, None))
        pid = await self.program_of(handle)
        watcher.signal(signal.SIGKILL)
        await watcher.wait()
        await handle.cancel()
        await self.worker()
        begun = time.monotonic()
        await self.cluster.until(lambda: gone(pid), "its end", END_SECONDS)
        took = time.monotonic() - begun
        self.story.check(True, f"another worker has ended the program after {took:.0f} s")


async def gone(pid: int) -> bool:
    return not Path(f"/proc/{pid}").exists()


async def play(engine: str, folder: Path) -> bool:
    story = Story()
    let_programs_attach(folder)
    async with (
        RIGS[engine](folder) as rig,
        LocalCluster(folder) as cluster,
        Client(cluster.urls) as client,
    ):
        part = Play(story, rig, cluster, client)
        await part.deaths()
        await part.cancellation()
        await part.orphan()
    return not story.failed


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m chaos.live.delegated", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    parser.add_argument("--engine", choices=sorted(RIGS), default="kubernetes")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up child processes
    folder = Path(tempfile.mkdtemp(prefix="quorate-delegated-"))
    is_good = asyncio.run(play(arguments.engine, folder))
    if is_good:
        shutil.rmtree(folder)
    else:
        print(f"FAILED; logs and data: {folder}")
    return 0 if is_good else 1


if __name__ == "__main__":
    sys.exit(main())
