"""The decisions of the watchdog, on a scripted host. `test_worker_harm.py` has real processes."""

import asyncio
import json
import math
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from quorate.worker import watchdog, watchdog_process
from quorate.worker.watchdog_process import BLOCKED_CHECKS_MAX, CALL, WatchedWorker

PID, MARK = 50, "QUORATE_WORKER=mine"
TLS = {"tls_ca": "ca.pem"}
REGISTRATION = {"worker_id": "w1", "nodes": ["down", "up", "unused"], "ttl_seconds": 8, "key": "k"}


class Host:
    """Replaces the clock, `/proc`, signals and HTTP for one `WatchedWorker`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 100.0
        self.files: dict[str, bytes] = {}
        self.signals: list[object] = []
        self.requests: list[tuple[str, dict[str, Any]]] = []
        self.calls = b""
        self.is_reachable = True
        replacements = {
            "time": SimpleNamespace(
                monotonic=lambda: self.now, sleep=lambda _: self.signals.append("pause")
            ),
            "os": SimpleNamespace(
                kill=lambda *sent: self.signals.append(sent),
                getpid=lambda: PID + 1,
                pread=lambda *_: self.calls,
            ),
            "_read_file": lambda path: self.files.get(path, b""),
            "_list_folder": self._list_folder,
            "_send": self._send,
        }
        for name, replacement in replacements.items():
            monkeypatch.setattr(watchdog_process, name, replacement)
        self.watched = WatchedWorker(PID, MARK, 0)
        self.tell(REGISTRATION | {"tls": TLS})

    def _list_folder(self, folder: str) -> list[str]:
        inside = (Path(path) for path in self.files if path.startswith(folder))
        return sorted({path.relative_to(folder).parts[0] for path in inside})

    def _send(self, method: str, url: str, message: dict[str, Any], key: str, tls: object) -> bool:
        assert (key, tls) == ("k", TLS)
        if not url.startswith("down"):
            self.requests.append((f"{method} {url}", message))
        return self.is_reachable and not url.startswith("down")

    def tell(self, message: dict[str, Any]) -> None:
        line = json.dumps(message).encode() + b"\n"
        self.watched.take(line[:5])
        self.watched.take(line[5:])

    def set_status(self, process: object, state: str = "R", cpu: int = 0, started: int = 1) -> None:
        fields = [state, *[0] * 10, cpu, *[0] * 7, started]
        self.files[f"/proc/{process}/stat"] = f"1 (a) b) {' '.join(map(str, fields))}".encode()


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> Host:
    return Host(monkeypatch)


def test_heartbeats_are_sent_for_a_blocked_worker_but_not_for_a_paused_one(host: Host) -> None:
    for second in range(1, 10):
        host.now += 1
        host.set_status(PID, "T" if second > 7 else "R")
        host.tell({"groups": []} if second == 5 else {"waiting": []})  # Only the loop sends groups.
        host.watched.heartbeat_for_worker()
    route = "POST up/v1/workers/w1/heartbeat"
    assert host.requests == [(route, {"blocked_seconds": seconds}) for seconds in (2, 4, 2)]


@pytest.mark.parametrize("reason", ["", "responds", "paused", "has time"])
def test_a_worker_is_killed_if_it_stays_blocked_beyond_all_deadlines(
    host: Host, reason: str
) -> None:
    host.tell({"useful_until": math.inf if reason == "has time" else 101})
    host.now += 3
    for check in range(BLOCKED_CHECKS_MAX):
        assert host.signals == []
        host.set_status(PID, "T" if (reason, check) == ("paused", 5) else "R")
        if (reason, check) == ("responds", 5):
            host.tell({})
        host.watched.kill_if_blocked()
        host.now += 3
    assert host.signals == ([] if reason else [(PID, signal.SIGKILL)])
    host.watched.kill_if_blocked()  # After an interruption, the count has started again.
    assert len(host.signals) == (not reason)


@pytest.mark.parametrize(("stop_at", "failures"), [(101, 0), (101, 1), (200, 0), (0, 0)])
def test_the_job_of_the_busiest_thread_fails_if_it_is_overdue(
    host: Host, stop_at: int, failures: int
) -> None:
    host.calls = CALL.pack(63, 6, 1, 0, 101, b"idle") + CALL.pack(
        62, 7, 2, failures, stop_at, b"busy"
    )
    host.now += 3
    host.set_status(f"{PID}/task/63", cpu=1_000)
    for check in range(BLOCKED_CHECKS_MAX + 1):
        host.set_status(f"{PID}/task/62", cpu=check)
        host.watched.end_with_late_call()
    if stop_at != 101:
        assert (host.signals, host.requests) == ([], [])
        return
    ((route, report),) = host.requests
    assert (host.signals, route) == ([(PID, signal.SIGKILL)], "PUT up/v1/jobs/7/fail")
    assert "busy blocked its whole worker" in report.pop("error")
    assert report == {
        "worker_id": "w1",
        "attempt": 2,
        "error_type": "timeout",
        "retryable": not failures,
    }


@pytest.mark.parametrize(("state", "silent_seconds"), [("T", 3), ("R", 1)])
def test_an_overdue_job_does_not_kill_a_paused_or_responsive_worker(
    host: Host, state: str, silent_seconds: int
) -> None:
    host.calls = CALL.pack(62, 7, 2, 0, 50, b"busy")
    host.now += silent_seconds
    host.set_status(PID, state)
    host.set_status(f"{PID}/task/62")
    for _ in range(BLOCKED_CHECKS_MAX):
        host.watched.end_with_late_call()
    assert host.signals == []


def test_unstarted_jobs_are_handed_back_while_a_node_answers(host: Host) -> None:
    host.tell({"waiting": [[7, 2]]})
    host.tell({"waiting": [[8, 1]]})
    host.watched.hand_over()
    assert host.requests == [
        ("PUT up/v1/jobs/7/release", {"worker_id": "w1", "attempt": 2}),
        ("PUT up/v1/jobs/8/release", {"worker_id": "w1", "attempt": 1}),
    ]
    host.is_reachable = False
    host.tell({"waiting": [[9, 1], [10, 1]]})
    host.watched.hand_over()
    assert all("/9/" in route for route, _ in host.requests[2:])


@pytest.mark.parametrize("has_left", [False, True])
def test_after_the_worker_only_its_own_processes_are_ended(host: Host, has_left: bool) -> None:
    host.tell({"fork": 69})  # It has exited already.
    for fork in (70, 71, 72):
        host.set_status(fork)
        host.tell({"fork": fork})
    host.set_status(71, started=2)  # Another process has got this id.
    host.set_status(72, "Z")
    for pid, mark in ((80, MARK), (81, f"{MARK}2"), (PID + 1, MARK)):
        host.files[f"/proc/{pid}/environ"] = f"A=b\0{mark}\0".encode()
    host.tell({"groups": [60], "has_left": has_left})
    host.watched.end_commands()
    host.watched.report_exit()
    assert host.signals == [
        *((pid, signal.SIGTERM) for pid in (-60, 70, 80)),
        "pause",
        *((pid, signal.SIGKILL) for pid in (-60, 70, 80)),
    ]
    assert [message for _, message in host.requests] == ([] if has_left else [{"has_exited": True}])


@pytest.mark.parametrize("has_left", [False, True])
@pytest.mark.parametrize("is_pipe_inherited", [False, True])
def test_the_watchdog_reads_the_messages_of_a_worker_that_has_already_died(
    monkeypatch: pytest.MonkeyPatch, has_left: bool, is_pipe_inherited: bool
) -> None:
    reading, writing = os.pipe()
    for message in (REGISTRATION, {"groups": [60]}, {"has_left": has_left}):
        os.write(writing, json.dumps(message).encode() + b"\n")
    if not is_pipe_inherited:
        os.close(writing)
    send, kill = Mock(return_value=True), Mock(side_effect=ProcessLookupError)
    with os.fdopen(reading) as stdin:
        program = SimpleNamespace(argv=["", str(os.getppid() + 1), MARK, "-1"], stdin=stdin)
        monkeypatch.setattr(watchdog_process, "sys", program)
        monkeypatch.setattr(watchdog_process, "signal", Mock())
        monkeypatch.setattr(watchdog_process, "_send", send)
        monkeypatch.setattr(watchdog_process, "_list_folder", lambda _: [])
        monkeypatch.setattr(os, "pidfd_open", Mock(side_effect=ProcessLookupError), raising=False)
        monkeypatch.setattr(os, "kill", kill)
        watchdog_process.main()
    if is_pipe_inherited:
        os.close(writing)
    assert [call.args[0] for call in kill.call_args_list] == [-60]
    reports = [call.args[2] for call in send.call_args_list]
    assert reports == ([] if has_left else [{"has_exited": True}])


# -- the worker's side ---------------------------------------------------------------------------


class Pipes:
    """Stands in for the watchdog processes, of which it keeps the standard input."""

    def __init__(self) -> None:
        self.watchdog = watchdog.Watchdog()
        self.readers: list[Any] = []

    def start(self, *arguments: Any, **options: Any) -> Mock:
        reader, writer = os.pipe()
        os.set_blocking(reader, False)
        self.readers.append(os.fdopen(reader, "rb"))
        return Mock(stdin=os.fdopen(writer, "wb"))

    def messages(self) -> list[Any]:
        return [*map(json.loads, (self.readers[-1].read() or b"").splitlines())]


@pytest.fixture
async def pipes(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Pipes]:
    made = Pipes()
    monkeypatch.setattr(watchdog, "start_in_new_session", made.start)
    yield made
    await made.watchdog.close()
    for reader in made.readers:
        reader.close()


async def test_the_watchdog_learns_of_deadlines_unstarted_jobs_and_the_end(pipes: Pipes) -> None:
    dog = pipes.watchdog
    dog.last_stop_at, dog.on_turn = Mock(side_effect=[0, 50, 50]), Mock()
    dog.registered("w1", ["a"], 8)
    dog.start()
    assert pipes.messages()[1:] == [{"useful_until": math.inf}]
    await asyncio.sleep(1.5)
    for stop_at in (40, 51, 52):
        dog.extend_deadline(stop_at)
    assert pipes.messages() == [{"useful_until": 51}, {"useful_until": 53}]
    dog.hand_over([(number, 1) for number in range(101)])
    await dog.close()
    await asyncio.sleep(1)
    first, second, end = pipes.messages()
    assert (len(first["waiting"]), second, end) == (
        100,
        {"waiting": [[100, 1]]},
        {"has_left": True},
    )
    assert dog.on_turn.call_count == 2


async def test_a_watchdog_that_has_exited_is_replaced_five_times(pipes: Pipes) -> None:
    dog = pipes.watchdog
    dog.tls_files = TLS
    dog.start_process()
    dog.registered("w1", REGISTRATION["nodes"], 8, "k")
    assert pipes.messages()[1:] == [REGISTRATION | {"tls": dog.tls_files}]
    for group in range(5):
        pipes.readers[-1].close()
        dog.groups({group})
        assert pipes.messages() == [REGISTRATION | {"tls": dog.tls_files, "groups": [group]}]
    pipes.readers[-1].close()
    dog.groups(set())
    assert len(pipes.readers) == 6
