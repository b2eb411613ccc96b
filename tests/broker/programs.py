"""Generates Celery programs from seeds, runs each on Redis and on Quorate, and compares them.

    python -m tests.broker.programs 0 300    # the seeds from 0 to 299

It needs `redis-server` and the package `redis`. A program's *ledger* has the final state and result
of each task, how often it ran, and which tasks were announced as revoked. Every third program has a
fault. Redis may then lose or repeat work itself, so Quorate may also match Redis without the fault.
"""

import random
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import Mock
from zoneinfo import ZoneInfo

from celery import chain, chord, group, states

from chaos.live.processes import free_ports

from .conftest import PATIENCE, Project, relayed_node, until
from .relay import Relay

POOLS = ("prefork", "threads", "gevent")
FAULTS = ("stall", "restart", "deploy")
QUEUES = ("celery", "bulk", "mail")
ZONES = ("UTC", "Asia/Tokyo", "America/New_York")
STALL_SECONDS = 7  # The node's TTL for workers is 4 seconds.
LATEST_SECONDS = 4  # No task that is to run is due later.

Ledger = dict[str, Any]


class Broker(NamedTuple):
    url: str
    relay: Relay
    restart: Callable[[], None]


class Program:
    """Sends the tasks of one seed. `ids` has all task ids, and `awaited` those that must end."""

    def __init__(self, seed: int) -> None:
        self.pool = POOLS[seed // 9 % 3 if seed % 3 == 2 else seed // 3 % 3]
        self.fault = FAULTS[seed // 3 % 3] if seed % 3 == 2 else ""
        self.ids: list[str] = []
        self.awaited: list[str] = []
        self.purged: list[int] = []
        self._rng = random.Random(seed)
        self.settings = {
            "timezone": self._rng.choice(ZONES),
            "worker_prefetch_multiplier": self._rng.choice([1, 4]),
        }

    def send(self, app: Any) -> None:
        self._app = app
        if self._rng.random() < 0.5:
            self._purge()
        parts = [self._plain, self._eta, self._expiry, self._retry, self._revoke, self._canvas]
        for part in self._rng.choices(parts, [2, 3, 1, 2, 2, 5], k=self._rng.randint(5, 10)):
            part()
        if self.fault:  # This task is running during the fault.
            self._send(self._step(seconds=STALL_SECONDS + 2), **self._callbacks())
        for queue in QUEUES:
            self._send(self._step(queue=queue), countdown=LATEST_SECONDS + 0.5)

    def _step(self, queue: str = "", **behaviour: Any) -> Any:
        task_id = f"t{len(self.ids)}"
        self.ids.append(task_id)
        name = self._rng.choice(["step", "step_late"])
        behaviour = {"add": len(self.ids), "seconds": self._rng.choice([0, 0, 0.2])} | behaviour
        signature = self._app.signature(name, kwargs=behaviour)
        return signature.set(task_id=task_id, queue=queue or self._rng.choice(QUEUES))

    def _risky_step(self) -> Any:
        return self._step(fails=self._rng.random() < 0.2, retries=self._rng.choice([0, 0, 1]))

    def _callbacks(self) -> dict[str, Any]:
        return {"link": self._step(), "link_error": self._step().set(immutable=True)}

    def _send(self, signature: Any, **options: Any) -> Any:
        self.awaited.append(signature.id)
        return signature.apply_async(**options)

    def _plain(self) -> None:
        self._send(self._risky_step(), priority=self._rng.choice([0, 3, 9]), **self._callbacks())

    def _eta(self) -> None:
        seconds = self._rng.choice([-3_600, 1, 2.5, 3_600, 86_400])
        at = datetime.now(UTC) + timedelta(seconds=seconds)
        zoned = at.astimezone(ZoneInfo(self._rng.choice(ZONES)))
        when = [{"eta": at.replace(tzinfo=None)}, {"eta": zoned}, {"countdown": seconds}]
        signature = self._step(not_before=at.timestamp())
        signature.apply_async(**self._rng.choice(when))
        if seconds < LATEST_SECONDS:
            self.awaited.append(signature.id)

    def _expiry(self) -> None:
        past = datetime.now(UTC) - timedelta(seconds=1)
        options = [{"expires": past}, {"countdown": 2, "expires": 1}, {"expires": 3_600}]
        self._send(self._step(), **self._rng.choice(options))

    def _retry(self) -> None:
        self._send(self._step(retries=self._rng.randint(1, 3)), **self._callbacks())

    def _revoke(self) -> None:
        """Revokes a countdown, or a task that is sent only when a countdown has run."""
        first, second = self._step(), self._step()
        chain(first.set(countdown=LATEST_SECONDS), second).apply_async()
        revoked = self._rng.choice([first, second])
        self.awaited.append(first.id)
        self._app.control.revoke(revoked.id, reply=True, limit=1, timeout=PATIENCE)

    def _purge(self) -> None:
        """Purges a queue without a worker, and one whose worker has taken a countdown."""
        for countdown in self._rng.choices([None, 1, 3_600], k=3):
            self._step(queue="unserved").apply_async(countdown=countdown)
        self._send(self._step(queue="mail"), countdown=2)
        behind = self._send(self._step(queue="mail"))
        until(lambda: self._app.backend.get_state(behind.id) == states.SUCCESS)
        with self._app.connection_for_write() as connection:
            self.purged = [connection.default_channel.queue_purge(q) for q in ("unserved", "mail")]

    def _canvas(self) -> None:
        steps = [self._risky_step() for _ in range(self._rng.randint(2, 4))]
        self.awaited.append(steps[0].id)
        shapes: list[Callable[[], Any]] = [
            lambda: chain(*steps),
            lambda: group(steps),
            lambda: chord(steps, self._step()),
            lambda: chain(steps[0], group(*steps[1:], self._step()), self._step()),
            lambda: chord([chain(steps[0], self._step()), *steps[1:]], self._step()),
        ]
        self._rng.choice(shapes)().apply_async()


def ledger_of(seed: int, broker: Broker, folder: Path, *, has_fault: bool = True) -> Ledger:
    program = Program(seed)
    folder.mkdir(parents=True)
    with Project(None, broker.url, folder) as project:
        project.app.conf.update(program.settings)
        flags = ["-Q", ",".join(QUEUES), "--without-mingle", "--without-gossip", "-l", "info"]
        if broker.url.startswith("redis"):  # Otherwise a deploy forgets what was revoked.
            flags += ["--statedb", str(folder / "revoked")]
            # This process polls. Subscriptions would outlive the server, and retry for long.
            project.app.backend.result_consumer = Mock()
        worker = project.worker(program.pool, *flags, **program.settings)
        ready = project.call("echo")
        until(lambda: project.app.backend.get_state(ready.id) == states.SUCCESS)
        # On Redis, a worker may run tasks before it has subscribed to control commands.
        until(lambda: project.app.control.ping(timeout=1, limit=1))
        program.send(project.app)
        fault = program.fault if has_fault else ""
        if fault == "stall":
            with broker.relay.stalled():
                time.sleep(STALL_SECONDS)
        elif fault == "restart":
            broker.restart()
        elif fault == "deploy":
            worker.terminate()
            worker.wait(PATIENCE)
            project.worker(program.pool, *flags, **program.settings)
        return _final_ledger(program, project)


def _final_ledger(program: Program, project: Project) -> Ledger:
    def outcome(task_id: str) -> tuple[str, Any]:
        meta = project.app.backend.get_task_meta(task_id, cache=False)
        result = meta["result"]
        return meta["status"], type(result).__name__ if isinstance(result, Exception) else result

    def wait_for(task_ids: list[str]) -> None:
        while task_ids and time.monotonic() < deadline:
            if outcome(task_ids[-1])[0] in states.READY_STATES:
                task_ids.pop()
            else:
                time.sleep(0.2)

    deadline = time.monotonic() + PATIENCE
    wait_for([*program.awaited])
    # The program has ended when tasks pass through all queues twice, and nothing else runs.
    sizes = [len(project.runs())]
    while sizes[-3:] != sizes[-1:] * 3 and time.monotonic() < deadline:
        wait_for([project.call("echo", queue=queue, countdown=0.4).id for queue in QUEUES])
        sizes.append(len(project.runs()))
    runs = Counter(project.runs())
    # Celery announces a revoked countdown once for each time that it looks at it.
    notes = {note: note.startswith("revoked") or count for note, count in runs.items()}
    tasks = {task_id: outcome(task_id) for task_id in program.ids}
    return {"purged": program.purged, **tasks, **notes}


@contextmanager
def running_redis(folder: Path) -> Iterator[Broker]:
    import redis

    port, relay_port = free_ports(2)
    argv = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", str(folder)]
    argv += ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
    processes: list[subprocess.Popen[bytes]] = []

    def answers() -> bool:
        try:
            with redis.Redis("127.0.0.1", port) as client:
                return bool(client.ping())
        except redis.RedisError:
            return False

    def stop() -> None:
        while processes:
            processes[-1].kill()
            processes.pop().wait()

    def restart() -> None:
        stop()
        processes.append(subprocess.Popen(argv, stdout=subprocess.DEVNULL))
        until(answers)

    try:
        restart()
        with closing(Relay(relay_port, port)) as relay:
            yield Broker(f"redis://127.0.0.1:{relay_port}", relay, restart)
    finally:
        stop()


@contextmanager
def running_quorate(folder: Path) -> Iterator[Broker]:
    with relayed_node(folder) as (nodes, relay):

        def restart() -> None:
            nodes.run(nodes.cluster.kill_all_nodes())
            nodes.run(nodes.cluster.start_nodes())

        yield Broker(f"quorate://127.0.0.1:{relay.port}", relay, restart)


def differences(seed: int, quorate: Broker, folder: Path) -> dict[str, tuple[Any, Any]]:
    """Returns the entries in which the ledgers differ, as (on Redis, on Quorate)."""

    def on_redis(name: str, *, has_fault: bool) -> Ledger:
        (folder / name).mkdir(parents=True)
        with running_redis(folder / name) as broker:
            return ledger_of(seed, broker, folder / name / "project", has_fault=has_fault)

    with ThreadPoolExecutor(1) as threads:
        reference = threads.submit(on_redis, "redis", has_fault=True)
        found = ledger_of(seed, quorate, folder / "quorate")
    if not Program(seed).fault:
        return _unequal(reference.result(), found)
    if not (under_fault := reference.exception() or _unequal(reference.result(), found)):
        return {}
    print(f"seed {seed}: comparing with Redis without the fault, because of {under_fault!r}")
    return _unequal(on_redis("healthy-redis", has_fault=False), found)


def _unequal(expected: Ledger, found: Ledger) -> dict[str, tuple[Any, Any]]:
    pairs = {name: (expected.get(name), found.get(name)) for name in expected | found}
    return {name: pair for name, pair in pairs.items() if pair[0] != pair[1]}


def main(first: int, end: int) -> int:
    folder, failed = Path(tempfile.mkdtemp(prefix="celery-programs-")), 0
    with running_quorate(folder) as quorate:
        for seed in range(first, end):
            program, found = Program(seed), differences(seed, quorate, folder / str(seed))
            print(f"seed {seed} {program.pool} {program.fault}: {found or 'same'}", flush=True)
            failed += bool(found)
    print(f"{failed} of {end - first} programs differ. The logs are in {folder}.")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), int(sys.argv[2])))
