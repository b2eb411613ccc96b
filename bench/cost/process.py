"""The main module of a role's process. It stops the clocks before Quorate's modules import them."""

import random
import sys
import time
from functools import partial
from importlib import import_module
from multiprocessing.connection import Connection
from typing import Any

from bench.cost.meters import METERS

EPOCH_NS = 1_800_000_000 * 10**9
BOOT_NS = 1_000 * 10**9


class Control:
    """A role's end of the connection to the conductor, and the clocks that the conductor sets."""

    def __init__(self, descriptor: int) -> None:
        self._connection = Connection(descriptor)
        self.name, module, meter, self.options = self._connection.recv()
        self.is_lockstep = meter != "cpu"
        self._readings: dict[str, float] = {}
        self._set_clocks(0)
        if self.is_lockstep:
            random.seed(self.name)
            for clock in self._readings:
                # The argument of `clock_gettime_ns` becomes the default of `get`, which ignores it.
                setattr(time, clock, partial(self._readings.get, clock))
        self.role = import_module(f"bench.cost.roles.{module}")
        self._meter = METERS[meter]()

    def _set_clocks(self, elapsed_ns: int) -> None:
        wall_ns, uptime_ns = EPOCH_NS + elapsed_ns, BOOT_NS + elapsed_ns
        self._readings.update(
            time=wall_ns / 1e9,
            time_ns=wall_ns,
            monotonic=uptime_ns / 1e9,
            monotonic_ns=uptime_ns,
            perf_counter=uptime_ns / 1e9,
            perf_counter_ns=uptime_ns,
            clock_gettime_ns=uptime_ns,
            thread_time=0.0,
        )

    def receive(self) -> tuple[str, Any]:
        """Block until the conductor sends a command, and return its name and its argument."""
        while True:
            elapsed_ns, command, argument = self._connection.recv()
            self._set_clocks(elapsed_ns)
            if command == "start_meter":
                self.reply(self._meter.start())
            elif command == "read_meter":
                self.reply(self._meter.read())
            else:
                return command, argument

    def reply(self, value: object = None) -> None:
        self._connection.send(value)


if __name__ == "__main__":
    control = Control(int(sys.argv[1]))
    control.role.serve(control)
