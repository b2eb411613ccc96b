"""The watchdog program, which runs beside a worker in its own interpreter.

While the worker is blocked, for example by one call into C, the watchdog sends its heartbeats so
that its jobs are not reassigned. When the worker dies, the watchdog kills its commands and tells
the cluster.

`watchdog.py` runs this file as a script. Every worker has a watchdog, so it imports only a little
of the standard library.

It reads lines from stdin. Each is empty or JSON (see `_apply`), and shows that the worker's loop is
responsive, except for a list of `waiting` attempts and the id of a `fork`.
"""

import json
import math
import os
import select
import signal
import struct
import sys
import time

TYPE_CHECKING = False  # Importing `typing` costs half a MiB.
if TYPE_CHECKING:
    from typing import Any

SILENT_SHARE = 0.25  # After this share of the TTL without a line, the loop counts as blocked.
CHECKS_PER_TTL = 8
ANSWER_SECONDS = 2.0
TERM_SECONDS = 1.0  # between SIGTERM and SIGKILL
FORK_POLL_SECONDS = 0.1
READ_BYTES = 64 * 1024
TTL_SECONDS = 10.0
# Checks are counted, not seconds, as the whole host may have been paused.
BLOCKED_CHECKS_MAX = 3 * CHECKS_PER_TTL
CALLS_MAX = 1_000  # rows in the shared table of threads
NAME_BYTES = 64
# Thread, job, attempt, earlier failures, deadline and task name; see watchdog.py.
CALL = struct.Struct(f"=QQQQd{NAME_BYTES}s")


class WatchedWorker:
    """The watchdog's record of the worker process. It sends heartbeats for a blocked worker, kills
    a hung one, and ends the commands of a dead one."""

    def __init__(self, pid: int, mark: str, calls: int) -> None:
        """Starts tracking a worker. `mark` is in the environment of every command that the worker
        starts. `calls` is the descriptor of the shared table of threads, or -1."""
        self.pid = pid
        self._mark = mark.encode()
        self.worker_id = ""
        self.nodes: list[str] = []
        self._key = ""  # the worker's API key
        self._tls: dict[str, str | None] = {}  # the files of its authority and certificate
        self.ttl_seconds = TTL_SECONDS
        self.has_left = False  # It has shut down in order.
        self.groups: list[int] = []
        self._forks: dict[int, bytes] = {}  # start times by process id, which may be reused
        self.turned_at = time.monotonic()  # when its loop was last responsive
        self.heartbeat_at = 0.0  # when the last heartbeat was sent for it
        self._kill_deadline = math.inf  # the latest deadline of its jobs, on the monotonic clock
        self._blocked_checks = 0  # in a row
        self._calls_descriptor = calls
        self._cpu_baseline: dict[int, int] = {}  # CPU time of its threads when the loop stopped
        self._late_checks = 0  # in a row
        self._partial_line = b""
        self._to_hand_back: list[tuple[int, int]] = []  # attempts to hand back

    def take(self, data: bytes) -> None:
        """Processes data from the pipe, which may end in the middle of a line."""
        *lines, self._partial_line = (self._partial_line + data).split(b"\n")
        for line in lines:
            message: dict[str, Any] = json.loads(line) if line else {}
            if "waiting" in message:
                self._to_hand_back += message["waiting"]
            elif "fork" in message:
                self._forks = {pid: self._forks[pid] for pid in self._live_forks()}
                if started := _start_time(message["fork"]):
                    self._forks[message["fork"]] = started
            else:
                self.turned_at = time.monotonic()
                self._apply(message)

    def _live_forks(self) -> list[int]:
        return [pid for pid, started in self._forks.items() if _start_time(pid) == started]

    def _apply(self, message: dict[str, Any]) -> None:
        self.worker_id = message.get("worker_id", self.worker_id)
        self.has_left = message.get("has_left", self.has_left)
        self.nodes = message.get("nodes", self.nodes)
        self._key = message.get("key", self._key)
        self._tls = message.get("tls", self._tls)
        self.ttl_seconds = message.get("ttl_seconds", self.ttl_seconds)
        self.groups = message.get("groups", self.groups)
        self._kill_deadline = message.get("useful_until", self._kill_deadline)

    def kill_if_blocked(self) -> None:
        """Kills the worker if its loop is still blocked after all its jobs have timed out. A call
        into C may block the interpreter forever."""
        now = time.monotonic()
        is_blocked = now - self.turned_at > self.ttl_seconds * SILENT_SHARE
        is_past_deadline = is_blocked and now > self._kill_deadline and not _is_stopped(self.pid)
        self._blocked_checks = self._blocked_checks + 1 if is_past_deadline else 0
        if self._blocked_checks == BLOCKED_CHECKS_MAX:
            print(
                f"quorate: a task has held up the worker for {now - self.turned_at:.0f} s, beyond "
                'the timeouts of all its jobs: killing it. Such a task needs kind="process"',
                file=sys.stderr,
                flush=True,
            )
            os.kill(self.pid, signal.SIGKILL)

    def end_with_late_call(self) -> None:
        """Kills the worker if one thread blocks the interpreter beyond its own job's timeout. Only
        that job is reported as failed."""
        now = time.monotonic()
        if now - self.turned_at < self.ttl_seconds * SILENT_SHARE or _is_stopped(self.pid):
            self._cpu_baseline, self._late_checks = {}, 0
            return
        cpu_times = _cpu_times(self.pid)
        baseline = self._cpu_baseline = self._cpu_baseline or cpu_times
        busiest_thread = max(
            cpu_times, key=lambda thread: cpu_times[thread] - baseline.get(thread, 0), default=0
        )
        job_id, attempt, failures, stop_at, name = self._call_of(busiest_thread)
        self._late_checks = self._late_checks + 1 if 0 < stop_at < now else 0
        if self._late_checks != BLOCKED_CHECKS_MAX:
            return
        task = name.rstrip(b"\0").decode(errors="replace")
        reason = (
            f"{task} blocked its whole worker in one call of a C extension: declare the task "
            'with kind="process"'
        )
        print(
            f"quorate: job {job_id} is beyond its timeout, and {reason}",
            file=sys.stderr,
            flush=True,
        )
        os.kill(self.pid, signal.SIGKILL)
        message = {
            "worker_id": self.worker_id,
            "attempt": attempt,
            "error_type": "timeout",
            "error": f"ran longer than its timeout; {reason}",
            "retryable": failures == 0,  # Each attempt kills a worker.
        }
        self._request("PUT", f"/v1/jobs/{job_id}/fail", message)

    def _call_of(self, thread: int) -> tuple[int, int, int, float, bytes]:
        """Returns the thread's row in the shared table, or zeros if it runs no job."""
        if self._calls_descriptor >= 0 and thread:
            for row in CALL.iter_unpack(os.pread(self._calls_descriptor, CALL.size * CALLS_MAX, 0)):
                if row[0] == thread:
                    return row[1:]
        return 0, 0, 0, 0.0, b""

    def heartbeat_for_worker(self) -> None:
        """Sends a heartbeat for the worker if its loop is blocked."""
        now = time.monotonic()
        blocked_seconds = now - self.turned_at
        if blocked_seconds < self.ttl_seconds * SILENT_SHARE or not self.worker_id:
            return
        if now - self.heartbeat_at < self.ttl_seconds * SILENT_SHARE or _is_stopped(self.pid):
            return
        self.heartbeat_at = now
        self._heartbeat({"blocked_seconds": round(blocked_seconds, 1)})

    def report_exit(self) -> None:
        """Tells the cluster that the worker has died, so that no job waits for its return."""
        if self.worker_id and not self.has_left:
            self._heartbeat({"has_exited": True})

    def _heartbeat(self, message: dict[str, Any]) -> None:
        self._request("POST", f"/v1/workers/{self.worker_id}/heartbeat", message)

    def _request(self, method: str, path: str, message: dict[str, Any]) -> bool:
        """Sends a request to one node after another, and returns whether one has accepted it."""
        return any(_send(method, node + path, message, self._key, self._tls) for node in self.nodes)

    def hand_over(self) -> None:
        """Returns to the cluster the attempts that the blocked worker cannot start. If no node
        responds, the worker returns them itself when its loop resumes."""
        while self._to_hand_back:
            job_id, attempt = self._to_hand_back.pop(0)
            message = {"worker_id": self.worker_id, "attempt": attempt}
            if not self._request("PUT", f"/v1/jobs/{job_id}/release", message):
                self._to_hand_back.clear()

    def wait_for_forks(self) -> None:
        """Lets a worker that shuts down close its process pools, in its stop hooks or at exit."""
        while self.has_left and os.getppid() == self.pid and self._live_forks():
            time.sleep(FORK_POLL_SECONDS)

    def end_commands(self) -> None:
        """Kills the processes that the worker has left behind."""
        if self._signal_all(signal.SIGTERM):
            time.sleep(TERM_SECONDS)
            self._signal_all(signal.SIGKILL)

    def _signal_all(self, signal_number: int) -> bool:
        has_signalled = False
        groups = [-group for group in self.groups]
        for process in groups + self._live_forks() + _pids_with_mark(self._mark):
            try:
                os.kill(process, signal_number)
                has_signalled = True
            except ProcessLookupError, PermissionError:
                pass
        return has_signalled


def _pids_with_mark(mark: bytes) -> list[int]:
    """Returns the processes with this mark in their environment (Linux only). The worker may have
    died before it could report a new command."""
    return [
        int(name)
        for name in _list_folder("/proc")
        if name.isdecimal() and int(name) != os.getpid()  # A restarted watchdog may have the mark.
        if mark in _read_file(f"/proc/{name}/environ").split(b"\0")
    ]


def _cpu_times(pid: int) -> dict[int, int]:
    """Returns the CPU time of each thread, in ticks (Linux only)."""
    ticks_by_thread = {}
    for thread in _list_folder(f"/proc/{pid}/task"):
        if fields := _status(f"{pid}/task/{thread}"):
            ticks_by_thread[int(thread)] = int(fields[11]) + int(fields[12])
    return ticks_by_thread


def _is_stopped(pid: int) -> bool:
    """Returns whether SIGSTOP or a debugger has paused the process (Linux only)."""
    return _status(pid)[:1] in ([b"T"], [b"t"])


def _start_time(pid: int) -> bytes:
    """Returns when the process has started, or b"" if it is gone (Linux only)."""
    fields = _status(pid)
    return fields[19] if fields and fields[0] != b"Z" else b""


def _status(process: int | str) -> list[bytes]:
    return _read_file(f"/proc/{process}/stat").rpartition(b")")[2].split()


def _list_folder(folder: str) -> list[str]:
    try:
        return os.listdir(folder)  # noqa: PTH208 - pathlib costs memory
    except OSError:
        return []


def _read_file(path: str) -> bytes:
    """Reads a file. Returns b"" if that fails."""
    try:
        with open(path, "rb") as file:  # noqa: PTH123
            return file.read()
    except OSError:
        return b""


def _send(
    method: str, url: str, message: dict[str, Any], key: str, tls: dict[str, str | None]
) -> bool:
    """Sends one request, and returns whether the node accepted it."""
    import ssl
    from http.client import HTTPConnection, HTTPException, HTTPSConnection
    from urllib.parse import urlsplit

    parts = urlsplit(url)
    try:
        host = parts.hostname or ""
        if parts.scheme != "https":
            connection = HTTPConnection(host, parts.port, timeout=ANSWER_SECONDS)
        else:
            context = ssl.create_default_context(cafile=tls.get("tls_ca"))
            if certificate := tls.get("tls_cert"):
                context.load_cert_chain(certificate, tls.get("tls_key"))
            connection = HTTPSConnection(host, parts.port, timeout=ANSWER_SECONDS, context=context)
        try:
            headers = {"Content-Type": "application/json"}
            if key:
                headers["Authorization"] = f"Bearer {key}"
            connection.request(method, parts.path, json.dumps(message).encode(), headers)
            return connection.getresponse().status in (200, 204)
        finally:
            connection.close()
    except OSError, HTTPException, ValueError:
        return False


def _read_rest(pipe: int) -> bytes:
    """Returns what is left in the pipe. A fork of the worker may keep the pipe open."""
    rest = b""
    while select.select([pipe], (), (), 0)[0] and (data := os.read(pipe, READ_BYTES)):
        rest += data
    return rest


def main() -> None:
    """Watches the worker until it dies or closes the pipe."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        # These are for the worker, which the watchdog outlives.
        signal.signal(number, signal.SIG_IGN)
    parent = int(sys.argv[1])
    watched, pipe = WatchedWorker(parent, sys.argv[2], int(sys.argv[3])), sys.stdin.fileno()
    os.set_blocking(pipe, False)
    sources = [pipe]
    try:  # On Linux, this reports the worker's exit at once.
        if hasattr(os, "pidfd_open"):
            sources.append(os.pidfd_open(parent))
    except OSError:
        pass
    while os.getppid() == parent:
        ready, _, _ = select.select(sources, (), (), watched.ttl_seconds / CHECKS_PER_TTL)
        if pipe in ready:
            data = os.read(pipe, READ_BYTES)
            if not data:
                break
            watched.take(data)
            if watched.has_left:
                break
        elif ready:
            break
        watched.heartbeat_for_worker()
        watched.hand_over()
        watched.end_with_late_call()
        watched.kill_if_blocked()
    watched.take(_read_rest(pipe))  # The worker may have died before its last lines were read.
    watched.wait_for_forks()
    watched.end_commands()
    watched.report_exit()


if __name__ == "__main__":
    main()
