"""Installs, upgrades, rolls back and resizes the Helm chart on a real Kubernetes, under load.

    chaos/live/kubernetes/one_node.sh up quorate.tar
    chaos/live/kubernetes/one_node.sh run .venv/bin/python -m chaos.live.kubernetes.helm
    chaos/live/kubernetes/one_node.sh down

`helm` must be on the PATH (conda-forge: kubernetes-helm). The trial has its own namespace and
volumes. Every job appends its number to a file on the host, so the count of executions does not
depend on what the cluster reports.
"""

import argparse
import asyncio
import itertools
import json
import os
import secrets
import shutil
import sys
import tempfile
from base64 import b64decode, b64encode
from collections import Counter
from pathlib import Path

from chaos.live.demo import Story
from chaos.live.kubernetes.secret_files import new_secret_files
from quorate import Client, QuorateError, Secret

CHART = str(Path(__file__).parents[3] / "config" / "helm" / "quorate")
NAME = "quorate"
SERVICE_IP = "10.96.0.200"  # Fixed, because the certificate must contain it.
PAUSE_SECONDS = 0.25  # Between submissions.
TIMEOUT = "--timeout=240s"
VOLUMES = 6  # Five nodes and one replacement.


async def attempt(*command: str, stdin: str = "") -> tuple[bool, str]:
    """Runs a command. Returns whether it succeeded, and its output or its error message."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, stderr=pipe)
    output, errors = await process.communicate(stdin.encode())
    return process.returncode == 0, (errors if process.returncode else output).decode()


async def run(*command: str, stdin: str = "") -> str:
    succeeded, text = await attempt(*command, stdin=stdin)
    if not succeeded:
        raise RuntimeError(f"`{' '.join(command)}` failed: {text}")
    return text


class Load:
    """Submits jobs at a steady rate, and remembers the jobs that the cluster acknowledged."""

    def __init__(self, client: Client) -> None:
        self.acknowledged: dict[int, str] = {}
        self.errors: list[str] = []
        self._client = client
        self._stopping = False
        self._task = asyncio.create_task(self._submit())

    async def _submit(self) -> None:
        for number in itertools.count():
            if self._stopping:
                return
            payload = {"command": f"sleep 1; echo {number} >> /runs/log"}
            try:
                self.acknowledged[number] = (await self._client.submit("command", payload)).id
            except QuorateError as error:
                self.errors.append(str(error))
            await asyncio.sleep(PAUSE_SECONDS)

    async def stop(self) -> None:
        self._stopping = True
        await self._task


class Trial:
    def __init__(self, folder: Path, image: str, next_image: str) -> None:
        self.story = Story()
        self.folder = folder
        self.namespace = folder.name.replace("_", "0")
        self.image, self.next_image = image, next_image
        self._helm = ("helm", "-n", self.namespace)
        self._upgrade = (*self._helm, "upgrade", NAME, CHART, "--reuse-values")

    async def kubectl(self, *words: str, stdin: str = "") -> str:
        return await run("kubectl", "-n", self.namespace, *words, stdin=stdin)

    async def cluster(self, *words: str) -> str:
        return await self.kubectl("exec", f"{NAME}-0", "--", "quorate", "cluster", *words)

    async def upgrade(self, *values: str) -> None:
        await run(*self._upgrade, *(f"--set={value}" for value in values))

    async def expect_refusal(self, value: str, advice: str) -> None:
        succeeded, text = await attempt(*self._upgrade, f"--set={value}")
        self.story.check(not succeeded and advice in text, f"{value} is refused with a procedure")

    async def wait_for_rollout(self) -> None:
        for name in (f"statefulset/{NAME}", f"deployment/{NAME}-worker-default"):
            await self.kubectl("rollout", "status", name, TIMEOUT)

    async def keys(self) -> dict[str, str]:
        data = json.loads(await self.kubectl("get", "secret", f"{NAME}-keys", "-o", "json"))["data"]
        return {name: b64decode(value).decode() for name, value in data.items()}

    async def pods(self, field: str) -> list[str]:
        """One field of every node's pod."""
        selector = "app.kubernetes.io/component=node"
        path = f"jsonpath={{.items[*].{field}}}"
        return (await self.kubectl("get", "pods", "-l", selector, "-o", path)).split()

    def address(self, ordinal: int) -> str:
        return f"{NAME}-{ordinal}.{NAME}-nodes.{self.namespace}.svc:7001"

    async def prepare(self) -> None:
        """Creates the namespace, the volumes and the values file."""
        await run("kubectl", "create", "namespace", self.namespace)
        for name in ("runs", *map(str, range(VOLUMES))):
            (self.folder / name).mkdir()
            os.chown(self.folder / name, 10001, 10001)
        for number in range(VOLUMES):
            volume = {
                "apiVersion": "v1",
                "kind": "PersistentVolume",
                "metadata": {"name": f"{self.namespace}-{number}"},
                "spec": {
                    "storageClassName": self.namespace,
                    "capacity": {"storage": "20Gi"},
                    "accessModes": ["ReadWriteOnce"],
                    "hostPath": {"path": str(self.folder / str(number))},
                },
            }
            await self.kubectl("apply", "-f", "-", stdin=json.dumps(volume))
        small = {"requests": {"cpu": "100m", "memory": "128Mi"}}
        repository, _, tag = self.image.rpartition(":")
        values = {
            "image": {"repository": repository, "tag": tag},
            "service": {"clusterIP": SERVICE_IP},
            "nodes": {"resources": small, "storage": {"className": self.namespace}},
            "workers": {
                "args": ["--command"],
                "volumes": [{"name": "runs", "hostPath": {"path": str(self.folder / "runs")}}],
                "volumeMounts": [{"name": "runs", "mountPath": "/runs"}],
            },
        }
        (self.folder / "values.json").write_text(json.dumps(values))

    async def create_keys(self) -> None:
        succeeded, text = await attempt(*self._helm, "install", NAME, CHART)
        self.story.check(not succeeded and "cluster keygen" in text, "the chart invents no key")
        entries = ("cluster_secret", "admin_key", "worker_key", "encryption_key")
        sources = new_secret_files(self.folder / "keys", entries)
        await self.kubectl("create", "secret", "generic", f"{NAME}-keys", *sources)

    async def install(self, *options: str) -> None:
        values = f"--values={self.folder / 'values.json'}"
        await run(*self._helm, "install", NAME, CHART, values, "--wait", TIMEOUT, *options)

    async def turn_on_tls(self) -> None:
        self.story.act("TLS is turned on for the API and for Raft")
        await run(
            *(sys.executable, "-m", "quorate", "tls", "cert", f"--ca={self.folder}"),
            *(f"--node={self.address(ordinal)}" for ordinal in range(5)),
            *(f"--name={NAME}.{self.namespace}.svc", f"--name={SERVICE_IP}"),
            f"--out={self.folder / 'tls'}",
        )
        key = next((self.folder / "tls").glob("*.key"))
        files = {
            "ca.crt": self.folder / "ca.crt",
            "tls.crt": key.with_suffix(".crt"),
            "tls.key": key,
        }
        sources = (f"--from-file={name}={path}" for name, path in files.items())
        await self.kubectl("create", "secret", "generic", "tls", *sources)
        await self.expect_refusal("tls.raft.existingSecret=tls", "delete statefulset")
        await self.kubectl("delete", "statefulset", NAME, "--cascade=foreground")
        await self.upgrade("tls.api.existingSecret=tls", "tls.raft.existingSecret=tls")
        await self.wait_for_rollout()

    async def upgrade_and_roll_back(self) -> dict[str, str]:
        """Returns the keys, which now include a second encryption key."""
        self.story.act("the image and a setting are upgraded under load")
        keys = await self.keys()
        repository, _, tag = self.next_image.rpartition(":")
        await self.upgrade(
            f"image.repository={repository}", f"image.tag={tag}", "nodes.settings.past_hours=24"
        )
        await self.wait_for_rollout()
        images = await self.pods("spec.containers[0].image")
        self.story.check(images == [self.next_image] * 3, "all nodes run the new image")
        self.story.check(await self.keys() == keys, "the upgrade kept the keys")

        self.story.act("an encryption key is added, and the release is rolled back under load")
        keys["encryption_key"] = f"{secrets.token_hex(32)}\n{keys['encryption_key']}"
        patch = {"data": {"encryption_key": b64encode(keys["encryption_key"].encode()).decode()}}
        await self.kubectl("patch", "secret", f"{NAME}-keys", "-p", json.dumps(patch))
        await run(*self._helm, "rollback", NAME)
        await self.wait_for_rollout()
        images = await self.pods("spec.containers[0].image")
        self.story.check(images == [self.image] * 3, "all nodes run the old image")
        self.story.check(await self.keys() == keys, "the rollback kept the added key")
        return keys

    async def roll_back_a_mistake(self) -> None:
        self.story.act("a misspelled setting stops the rollout, and a rollback repairs it")
        before = await self.pods("metadata.uid")
        await self.upgrade("nodes.settings.past_huors=24")
        async with asyncio.timeout(120):
            while "2" not in await self.pods("status.containerStatuses[0].lastState.*.exitCode"):  # noqa: ASYNC110
                await asyncio.sleep(2)
        await run(*self._helm, "rollback", NAME)
        await self.wait_for_rollout()
        after = await self.pods("metadata.uid")
        self.story.check(before[:2] == after[:2], "only one node was affected")

    async def resize(self, client: Client) -> None:
        self.story.act("the cluster grows to five nodes and shrinks to three")
        before = await self.pods("metadata.uid")
        await self.expect_refusal("nodes.storage.size=30Gi", "--cascade=orphan")
        await self.expect_refusal("nodes.count=5", f"cluster add {self.address(4)}")
        await self.upgrade("nodes.count=5", "nodes.confirmCount=5")
        for ordinal in (3, 4):
            await self.cluster("add", self.address(ordinal))
        await self.wait_for_rollout()
        self.story.check(len(await client.members.list()) == 5, "the cluster has five members")
        await self.expect_refusal("nodes.count=3", f"cluster remove {self.address(4)}")
        for ordinal in (3, 4):
            await self.cluster("remove", self.address(ordinal))
        await self.upgrade("nodes.count=3", "nodes.confirmCount=3")
        await self.kubectl("delete", "pvc", f"data-{NAME}-3", f"data-{NAME}-4")
        self.story.check(len(await client.members.list()) == 3, "the cluster has three members")
        self.story.check(await self.pods("metadata.uid") == before, "no other node restarted")

    async def replace_a_volume(self, client: Client) -> None:
        self.story.act("a node gets an empty volume and joins again")
        await self.cluster("remove", self.address(1))
        await self.upgrade("nodes.rejoin={1}")
        await self.kubectl("delete", f"pvc/data-{NAME}-1", f"pod/{NAME}-1")
        await self.cluster("add", self.address(1))
        await self.wait_for_rollout()
        self.story.check(len(await client.members.list()) == 3, "the cluster has three members")

    async def reinstall(self, keys: dict[str, str]) -> None:
        self.story.act("the release is uninstalled and installed again")
        await run(*self._helm, "uninstall", NAME, "--wait", "--cascade=foreground", TIMEOUT)
        await self.install("--set=tls.api.existingSecret=tls,tls.raft.existingSecret=tls")
        self.story.check(await self.keys() == keys, "the keys are the same")

    async def check_jobs(self, client: Client, load: Load) -> None:
        self.story.act(f"all {len(load.acknowledged)} acknowledged jobs are checked")
        check = self.story.check
        check(not load.errors, f"no submission failed {load.errors[:3]}")
        outcomes: Counter[tuple[str, int]] = Counter()
        for job_id in load.acknowledged.values():
            view = await client.handle(job_id).wait(60)
            events = [each.event for each in await client.jobs.timeline(job_id)]
            outcomes[view.status, events.count("completed")] += 1
        check(set(outcomes) == {("completed", 1)}, f"each job completed once: {outcomes}")
        runs = sorted(map(int, (self.folder / "runs" / "log").read_text().split()))
        check(runs == list(load.acknowledged), f"each job ran once: {len(runs)} executions")

    async def play(self) -> None:
        self.story.act(f"the chart is installed in the namespace {self.namespace}")
        await self.prepare()
        await self.create_keys()
        await self.install()
        await self.turn_on_tls()
        url, key = f"https://{SERVICE_IP}:8000", (await self.keys())["admin_key"].strip()
        # The host cannot resolve the members' names, so the client uses only the Service.
        async with Client(url, key=key, retry_seconds=60, follow_members=False) as client:
            await client.secrets.set("token", "long-enough", tasks=["command"])
            load = Load(client)
            try:
                keys = await self.upgrade_and_roll_back()
                await self.roll_back_a_mistake()
                await self.resize(client)
                await self.replace_a_volume(client)
            finally:
                await load.stop()
            await self.reinstall(keys)
            await self.check_jobs(client, load)
            await self.check_secret(client)
        await run("kubectl", "delete", "namespace", self.namespace)
        await run("kubectl", "delete", *(f"pv/{self.namespace}-{n}" for n in range(VOLUMES)))

    async def check_secret(self, client: Client) -> None:
        payload = {"command": 'test "$TOKEN" = long-enough', "env": {"TOKEN": Secret("token")}}
        view = await (await client.submit("command", payload, max_retries=0)).wait(60)
        self.story.check(view.status == "completed", "a secret from the start can be decrypted")


async def main(options: argparse.Namespace) -> int:
    if options.folder:
        trial = Trial(options.folder, options.image, options.next_image)
        await trial.play()
        return 1 if trial.story.failed else 0
    # aiohttp reads SSL_CERT_FILE when it is imported, so the trial runs in a second process.
    folder = tempfile.mkdtemp(prefix="helm-")
    await run(sys.executable, "-m", "quorate", "tls", "ca", f"--out={folder}")
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "chaos.live.kubernetes.helm", f"--folder={folder}", *sys.argv[1:]),
        env={**os.environ, "SSL_CERT_FILE": f"{folder}/ca.crt"},
    )
    if await process.wait():
        print(f"The trial failed. Its namespace and the volumes in {folder} were kept.")
        return 1
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        prog="python -m chaos.live.kubernetes.helm", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    parser.add_argument("--image", default="quorate:latest", help="the image to install")
    parser.add_argument(
        "--next-image",
        default="localhost/quorate:latest",
        help="the image to upgrade to; the default is the same image under another name",
    )
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    raise SystemExit(asyncio.run(main(parser.parse_args())))
