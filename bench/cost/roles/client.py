"""Blocking callers that each submit one job at a time.

The callers share one thread. When a caller is about to wait for its response, the next caller runs
inside that wait. The last caller waits for the conductor, and then all read their responses.
"""

import gc
import itertools
import select
import socket
from contextvars import Context

from bench.cost.roles.application import job_json, make_app, submit
from bench.raw_requests import submission
lazy from bench.cost.process import Control


class Callers:
    def __init__(self, control: Control) -> None:
        self._control = control
        self._orders = itertools.count(100_000)
        self._unsent = 0
        self._has_options = False
        self._is_sending = False
        self._connections: dict[tuple[str, int], socket.socket] = {}
        self._unanswered: dict[socket.socket, bytes] = {}  # with what has arrived so far

    def connect(self, key: str | None) -> None:
        self._key = key or ""
        self._app = make_app(self._control.options["url"], key)
        client, _ = self._app.sync_parts()
        client.transport._follow_members = False  # That would take a thread.
        gc.freeze()

    def send(self, jobs: tuple[int, bool]) -> None:
        """Send requests, reply, and read the responses after the conductor's next command."""
        self._unsent, self._has_options = jobs
        self._is_sending = True
        self.before_receiving()

    def post(self, scenario: tuple[int, bool, str, bool]) -> None:
        """Send requests without the SDK, each on its own connection."""
        jobs, has_options, caller, uses_followers = scenario
        leader, *followers = self._control.options["addresses"]
        addresses = itertools.cycle(followers if uses_followers else [leader])
        for place in zip(addresses, range(jobs), strict=False):
            if place not in self._connections:
                self._connections[place] = socket.create_connection(tuple(place[0].split(":")))
            job = job_json(next(self._orders), has_options)
            self._connections[place].sendall(submission(caller, self._key, [job]))
            self._unanswered[self._connections[place]] = b""

    def read_answers(self, wait_s: float) -> int:
        """Read what has arrived for `post`, and return the number of unanswered requests."""
        for connection in select.select(self._unanswered, [], [], wait_s)[0]:
            self._unanswered[connection] += connection.recv(1 << 16)
            if self._unanswered[connection].endswith(b"}"):
                answer = self._unanswered.pop(connection)
                assert answer.startswith(b"HTTP/1.1 201"), answer
        return len(self._unanswered)

    def before_receiving(self) -> None:
        if self._unsent:
            self._unsent -= 1
            Context().run(submit, self._app, next(self._orders), self._has_options)
        elif self._is_sending:
            self._is_sending = False
            self._control.reply()
            self._control.receive()


def serve(control: Control) -> None:
    callers = Callers(control)
    real_receive = socket.socket.recv

    def receive(connection: socket.socket, size: int) -> bytes:
        callers.before_receiving()
        return real_receive(connection, size)

    socket.socket.recv = receive  # type: ignore[method-assign,assignment]
    while True:
        command, argument = control.receive()
        control.reply(getattr(callers, command)(argument))
