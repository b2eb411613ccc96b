"""Tests config/kubernetes on a real Kubernetes: a rolling restart, jobs in pods, and scaling.

    chaos/live/kubernetes/one_node.sh up quorate.tar
    chaos/live/kubernetes/one_node.sh run .venv/bin/python -m chaos.live.kubernetes

It needs `kubectl`, an image named quorate and three volumes. It must be able to reach the services'
addresses, as Kubernetes nodes can. Jobs run in the image that `--pods` names.
"""

import argparse
import asyncio
import json
import os
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any

from chaos.live.demo import Story
from chaos.live.kubernetes.secret_files import new_secret_files
from quorate import Client, Handle, QuorateError

FILES = Path(__file__).parents[3] / "config" / "kubernetes"
WORKERS = "app=quorate-worker"
PAUSE_SECONDS = 0.05  # between submissions
SCALED_JOBS, JOB = 400, {"command": "sleep 8"}
TARGET, CALM = "10s", "20s"  # options of `quorate scaling run`
READY_SECONDS = 240


async def kubectl(*words: str, given: str = "") -> str:
    process = await asyncio.create_subprocess_exec(
        "kubectl", *words, stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE
    )
    said, _ = await process.communicate(given.encode())
    if process.returncode:
        raise SystemExit(f"kubectl {words[0]} failed")
    return said.decode()


async def names(kind: str, *words: str) -> list[str]:
    return (await kubectl("get", kind, *words, "-o", "name")).split()


async def kill(*pods: str) -> None:
    await kubectl("delete", *pods, "--force", "--grace-period=0", "--wait=false")


class Play:
    def __init__(self, story: Story, client: Client, url: str, key: str, image: str) -> None:
        self.story = story
        self.client = client
        self._url, self._key, self._image = url, key, image

    async def restart(self) -> None:
        self.story.act("all nodes restart, one after the other, while jobs come")
        handles: list[Handle[Any]] = []
        failed: list[str] = []
        over = asyncio.Event()

        async def submit() -> None:
            while not over.is_set():
                try:
                    handles.append(await self.client.submit("simulate", {"execution_time_ms": 20}))
                except QuorateError as error:
                    failed.append(str(error))
                await asyncio.sleep(PAUSE_SECONDS)

        submitting = asyncio.create_task(submit())
        await kubectl("rollout", "restart", "statefulset/quorate")
        await kubectl("rollout", "status", "statefulset/quorate", f"--timeout={READY_SECONDS}s")
        over.set()
        await submitting
        views = [await handle.wait(60) for handle in handles]
        counts = Counter((view.status, view.attempt) for view in views)
        self.story.tell(f"{len(handles)} jobs: {counts}")
        self.story.check(not failed, f"no submission failed {failed[:3]}")
        self.story.check(counts == {("completed", 1): len(handles)}, "each job ran once")

    async def jobs_in_pods(self) -> None:
        self.story.act("jobs run in pods, and whoever looks after them is killed")
        count = "echo begun; for i in $(seq 30); do echo step $i; sleep 1; done"
        long = await self._submit_pod(count)
        fails = await self._submit_pod("echo no >&2; exit 7")
        greedy = await self._submit_pod("x=0123456789; while :; do x=$x$x; done", memory="20MB")
        while await long.status() != "running":  # noqa: ASYNC110
            await asyncio.sleep(0.2)
        await kill(*await names("pods", "-l", WORKERS))
        leader = (await self.client.cluster())["leader_id"] or ""
        await kill(f"pod/{leader.partition('.')[0]}")
        view = await long.wait(180)
        text = view.output["stdout"] if isinstance(view.output, dict) else ""
        self.story.check(
            text.count("begun") == 1 and text.count("step") == 30,
            "one pod ran, and its log is complete",
        )
        for handle, told in ((fails, "exit code 7"), (greedy, "more memory than 20MB")):
            message = await self._failure(handle)
            self.story.check(told in message, f"the error gives the cause: {message}")

    async def _submit_pod(self, command: str, **about: Any) -> Handle[Any]:
        container = {"name": "main", "imagePullPolicy": "IfNotPresent"}
        manifest = {"spec": {"template": {"spec": {"containers": [container]}}}}
        payload = {"image": self._image, "command": command, "manifest": manifest, **about}
        return await self.client.submit("kubernetes", payload, max_retries=0)

    async def _failure(self, handle: Handle[Any]) -> str:
        return (await handle.wait(120)).error_message or ""

    async def scale(self) -> None:
        self.story.act("workers come with the work and leave without harm")
        script = f"{FILES / 'scale.sh'} {{workers}} {{released}}"
        options = ("--target", TARGET, "--calm", CALM, "--min", "1", "--max", "6", "--every", "2s")
        scaling = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "quorate", "scaling", "run", "--nodes", self._url),
            *("--pool", "default", "--command", script, *options),
            env={**os.environ, "QUORATE_KEY": self._key},
        )
        try:
            submissions = (
                self.client.submit("command", JOB, max_retries=0) for _ in range(SCALED_JOBS)
            )
            handles = [await each for each in submissions]
            most = 0
            while await handles[-1].status() != "completed":
                most = max(most, len(await names("pods", "-l", WORKERS)))
                await asyncio.sleep(1)
            while len(await names("pods", "-l", WORKERS)) > 1:  # noqa: ASYNC110
                await asyncio.sleep(1)
            views = [await handle.wait(60) for handle in handles]
        finally:
            scaling.terminate()
            await scaling.wait()
        self.story.check(most > 2, f"{most} workers at most, one at the end")
        counts = Counter((view.status, view.attempt) for view in views)
        self.story.check(counts == {("completed", 1): len(views)}, f"none interrupted: {counts}")


async def install() -> str:
    """Applies the manifests, waits for the rollout, and returns the admin key."""
    entries = ("cluster_secret", "admin_key", "worker_key")
    with tempfile.TemporaryDirectory() as folder:
        sources = new_secret_files(Path(folder), entries)
        await kubectl("create", "secret", "generic", "quorate", *sources)
        key = Path(folder, "admin.key").read_text().strip()
    text = (FILES / "quorate.yaml").read_text()
    local = "image: quorate\n          imagePullPolicy: IfNotPresent"
    await kubectl("apply", "-f", "-", given=text.replace("image: quorate", local))
    await kubectl("create", "namespace", "jobs")
    await kubectl("apply", "-f", str(FILES / "jobs.yaml"))
    words = ["worker", "--grace-seconds", "25", "--label", "pool=default"]
    worker = {"name": "worker", "args": [*words, "--command", "--kubernetes", "jobs"]}
    pod = {"serviceAccountName": "quorate-worker", "containers": [worker]}
    patch = json.dumps({"spec": {"template": {"spec": pod}}})
    await kubectl("patch", "deployment", "quorate-worker", "-p", patch)
    for name in ("statefulset/quorate", "deployment/quorate-worker"):
        await kubectl("rollout", "status", name, f"--timeout={READY_SECONDS}s")
    return key


async def main(image: str) -> int:
    story = Story()
    story.act("the files of config/kubernetes are applied")
    key = await install()
    where = "jsonpath={.spec.clusterIP}"
    url = f"http://{await kubectl('get', 'service', 'quorate-api', '-o', where)}:8000"
    async with Client(url, key=key, retry_seconds=60) as client:
        play = Play(story, client, url, key, image)
        await play.restart()
        await play.jobs_in_pods()
        await play.scale()
    return 1 if story.failed else 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        prog="python -m chaos.live.kubernetes", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    parser.add_argument("--pods", default="localhost/busybox:1", help="job image; needs a shell")
    raise SystemExit(asyncio.run(main(parser.parse_args().pods)))
