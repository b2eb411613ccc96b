"""Pods of the fake Kubernetes API. Each pod is a local process.

The API shows their phases, conditions and the states of their one container, as described in the
reference of `Pod`.
"""

import asyncio
import os
import re
import signal
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

NODE = {"kubernetes.io/os": "linux", "disk": "fast"}  # the labels of the only node
CPU_OF_NODE = 4
NOT_PULLED = "missing/"  # images with this prefix cannot be pulled
SECOND = 1_000_000_000

Object = dict[str, Any]


def moment(nanoseconds: int | None = None) -> str:
    """Formats a timestamp as the API does. Timestamps of log lines have nanoseconds."""
    if nanoseconds is None:
        return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    whole, rest = divmod(nanoseconds, SECOND)
    return f"{datetime.fromtimestamp(whole, UTC):%Y-%m-%dT%H:%M:%S}.{rest:09}Z"


def expanded(text: str, env: Mapping[str, str]) -> str:
    """Expands `$(NAME)` and reduces `$$` to `$`, as the kubelet does."""
    return re.sub(
        r"\$\$|\$\((.*?)\)", lambda found: env.get(found[1], found[0]) if found[1] else "$", text
    )


class Pod:
    """`changed` is called after each change of `seen`, which is what the API shows."""

    def __init__(self, seen: Object, changed: Callable[[Pod], None]) -> None:
        self.seen = seen
        self.lines: list[tuple[int, str]] = []  # nanoseconds, text
        self.rotated = 0  # Lines that log rotation has discarded.
        self.told = asyncio.Condition()
        self.process: asyncio.subprocess.Process | None = None
        self.ended_by = ""  # overrides the termination `reason` derived from the exit code
        self._changed = changed
        self._life: asyncio.Task[None] | None = None
        seen["status"] = {"phase": "Pending", "conditions": []}

    @property
    def name(self) -> str:
        return str(self.seen["metadata"]["name"])

    @property
    def is_over(self) -> bool:
        return self.seen["status"]["phase"] in ("Succeeded", "Failed")

    def begin(self) -> None:
        self._life = asyncio.get_running_loop().create_task(self._live())

    async def _live(self) -> None:
        container = self.seen["spec"]["containers"][0]
        if (why := self._unschedulable(container)) is not None:
            self.condition("PodScheduled", "False", "Unschedulable", why)
            return
        self.condition("PodScheduled", "True")
        if container["image"].startswith(NOT_PULLED):
            text = f'failed to pull image "{container["image"]}": not found'
            self._state({"waiting": {"reason": "ErrImagePull", "message": text}})
            await asyncio.sleep(0.1)
            text = f'Back-off pulling image "{container["image"]}": {text}'
            self._state({"waiting": {"reason": "ImagePullBackOff", "message": text}})
            return
        self._state({"waiting": {"reason": "ContainerCreating"}})
        await self._run(container)

    def _unschedulable(self, container: Mapping[str, Any]) -> str | None:
        wanted = self.seen["spec"].get("nodeSelector", {})
        cpu = str(container.get("resources", {}).get("requests", {}).get("cpu", "0"))
        if not wanted.items() <= NODE.items():
            return "0/1 nodes are available: 1 node(s) didn't match Pod's node affinity/selector."
        cores = float(cpu[:-1]) / 1000 if cpu.endswith("m") else float(cpu)
        if cores > CPU_OF_NODE:
            return "0/1 nodes are available: 1 Insufficient cpu."
        return None

    async def _run(self, container: Mapping[str, Any]) -> None:
        env: dict[str, str] = {}
        for item in container.get("env", []):
            env[item["name"]] = expanded(item.get("value", ""), env)
        words = [*container.get("command", []), *container.get("args", [])]
        argv = [expanded(word, env) for word in words]
        kept = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ}
        self.process = await asyncio.create_subprocess_exec(
            *(sys.executable if word == "python" else word for word in argv),
            env={**kept, "PYTHONUNBUFFERED": "1", **env},
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            start_new_session=True,
        )
        self.seen["status"]["phase"] = "Running"
        self._state({"running": {"startedAt": moment()}})
        assert self.process.stdout is not None
        async for line in self.process.stdout:
            async with self.told:
                self.lines.append((time.time_ns(), line.decode(errors="replace").rstrip("\n")))
                self.told.notify_all()
        await self._over(await self.process.wait())

    async def _over(self, code: int) -> None:
        code = 128 - code if code < 0 else code
        reason = self.ended_by or ("Completed" if code == 0 else "Error")
        ended = {"exitCode": code, "reason": reason, "finishedAt": moment()}
        self.seen["status"]["phase"] = "Succeeded" if code == 0 else "Failed"
        self._state({"terminated": ended})
        async with self.told:
            self.told.notify_all()

    def condition(self, kind: str, status: str, reason: str = "", message: str = "") -> None:
        told = {"type": kind, "status": status, "reason": reason, "message": message}
        rest = [each for each in self.seen["status"]["conditions"] if each["type"] != kind]
        self.seen["status"]["conditions"] = [*rest, told]
        self._changed(self)

    def _state(self, state: Object) -> None:
        name = self.seen["spec"]["containers"][0]["name"]
        self.seen["status"]["containerStatuses"] = [{"name": name, "state": state}]
        self._changed(self)

    # -- injected faults -----------------------------------------------------------------------

    def out_of_memory(self) -> None:
        """Simulates the kernel's OOM kill of a pod that exceeds its memory limit."""
        self.ended_by = "OOMKilled"
        self._signal(signal.SIGKILL)

    def evict(self, message: str = "The node was low on resource: memory.") -> None:
        """Simulates an eviction by the kubelet under resource pressure."""
        self.seen["status"] |= {"reason": "Evicted", "message": message}
        self.condition("DisruptionTarget", "True", "TerminationByKubelet", message)
        self._signal(signal.SIGKILL)

    async def end(self, grace_seconds: float) -> None:
        """Sends SIGTERM, and SIGKILL after the grace period."""
        self._signal(signal.SIGTERM)
        if self.process is not None:
            with suppress(TimeoutError):
                await asyncio.wait_for(self.process.wait(), grace_seconds)
        self._signal(signal.SIGKILL)
        if self._life is not None:
            if self.process is None:
                self._life.cancel()
            with suppress(asyncio.CancelledError):
                await self._life

    def _signal(self, number: signal.Signals) -> None:
        if self.process is not None and self.process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, number)
