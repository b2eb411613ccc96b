"""Starts the roles' processes, and drives them through the scenarios.

In each *round*, the callers submit their jobs, and the worker reports the jobs of the previous
round. The leader puts both into one log entry, as it does under steady load.
"""

import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from multiprocessing import Pipe
from pathlib import Path
from typing import Any, NamedTuple

from bench.cost.meters import ROOT, VALGRIND, read_valgrind_reports
from bench.raw_requests import HEADS
from chaos.live.processes import free_ports

ROLES = ("leader", "follower", "worker", "client")
NODES = ("leader", "follower", "other-follower")
ROUND_NS = 4_000_000
ROUNDS = 40
ROUNDS_JOBS_MAX = 64  # A scenario with more jobs in a round has fewer rounds.
WARM_UP_ROUNDS = 15
IDLE_STEP_NS = 20_000_000  # the shortest period of a node's timers
SETTLED_NS = 240_000_000  # This long after the first job, every node has written its history.
IDLE_S = 6  # a multiple of the periods of most timers
EMPTY_STEPS = 50
STEPS_MAX = 2_000
REPLY_S = 600
REAL_ROUNDS = 1_000  # The CPU time needs a longer run than the counts.

Costs = dict[str, dict[str, float]]  # by role, and then by the names in the meter's readings


class Scenario(NamedTuple):
    jobs: int  # in each entry; 0 is an idle second
    has_options: bool = False
    has_key: bool = False
    caller: str = ""  # one of `raw_requests.HEADS`, or "" for the SDK
    uses_followers: bool = False
    has_quotas: bool = False


# Access control cannot be switched off again, so the scenarios with API keys come last.
SCENARIOS = {
    "idle": Scenario(0),
    "1": Scenario(1),
    "4": Scenario(4),
    "32": Scenario(32),
    "1-options": Scenario(1, has_options=True),
    "4-options": Scenario(4, has_options=True),
    "32-options": Scenario(32, has_options=True),
    "4-key": Scenario(4, has_key=True),
    "4-options-key": Scenario(4, has_options=True, has_key=True),
}
SDK_SCENARIOS = [*SCENARIOS]
SCENARIOS |= {
    f"{jobs}-{caller}{options}{way}": Scenario(jobs, bool(options), True, caller, bool(way))
    for jobs, way in ((4, ""), (32, ""), (256, ""), (256, "-followers"))
    for caller in HEADS
    for options in ("", "-options")
}
# The set-up of `bench.peers`. Its limits stay, so these scenarios come after all others.
SCENARIOS |= {
    "4-quotas": Scenario(4, has_key=True, has_quotas=True),
    "4-options-quotas": Scenario(4, has_options=True, has_key=True, has_quotas=True),
}


class Role:
    """The conductor's handle of one process."""

    def __init__(self, folder: Path, name: str, meter: str, options: dict[str, Any]) -> None:
        self._folder = folder
        self._name = name
        self._connection, theirs = Pipe()
        self.steps = 0
        command = [sys.executable, "-m", "bench.cost.process", str(theirs.fileno())]
        environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "PYTHONHASHSEED": "0"}
        with theirs:
            self._process = subprocess.Popen(
                [*VALGRIND, *command] if meter == "instructions" else command,
                cwd=folder,
                env=environment,
                pass_fds=[theirs.fileno()],
            )
        self._connection.send((name, "node" if name in NODES else name, meter, options))

    def ask(self, now_ns: int, command: str, argument: object = None) -> Any:
        self._connection.send((now_ns, command, argument))
        if not self._connection.poll(REPLY_S):
            raise TimeoutError(f"the {self._name} does not answer the command {command!r}")
        return self._connection.recv()

    def read_meter(self, now_ns: int) -> Counter[str]:
        reading: Counter[str] = self.ask(now_ns, "read_meter")
        if "child" in reading:
            return read_valgrind_reports(self._folder, self._process.pid, reading["child"])
        return reading

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()
        self._connection.close()


class Conductor:
    """Gives the roles their turns. With the meter `cpu`, they run freely on the real clock."""

    def __init__(self, roles: dict[str, Role], measured: Sequence[str], is_lockstep: bool) -> None:
        self._roles = roles
        self._measured = measured
        self._is_lockstep = is_lockstep
        self._now_ns = 0
        self._submitted = 0
        self._has_key = False
        self._has_quotas = False
        self._holds_slow_timers = False
        self._reading_costs: Costs = {name: {} for name in measured}
        self._step_costs: Costs = {name: {} for name in measured}

    def start(self, leader: str) -> None:
        self._run_command(NODES, "start", leader)
        self._connect(None)
        if self._is_lockstep:
            self._calibrate()

    def _connect(self, key: str | None) -> None:
        self._run_command(["worker"], "connect", key)
        self._ask("client", "connect", key)

    def _calibrate(self) -> None:
        """Measure the instrument's own work for a reading and for a step, which `_metered`
        subtracts."""
        with self._metered(1):  # warms up
            self._empty_steps()
        with self._metered(1) as costs:
            pass
        self._reading_costs = costs
        with self._metered(EMPTY_STEPS) as costs:
            self._empty_steps()
        self._step_costs = costs

    def _empty_steps(self) -> None:
        for _ in range(EMPTY_STEPS):
            self._step(*NODES, "worker")
            self._send(Scenario(0))
            self._ask("client", "receive")

    def measure(self, scenario: Scenario) -> tuple[Costs, float]:
        """Return the costs of one job or of an idle second, and the jobs in an average entry."""
        if scenario.has_key and not self._has_key:
            self._has_key = True
            self._connect(*self._run_command(["worker"], "require_keys"))
        if scenario.has_quotas and not self._has_quotas:
            self._has_quotas = True
            self._connect(*self._run_command(["worker"], "add_tenant"))
        if not scenario.jobs:
            self._idle_until(self._now_ns + IDLE_S * 10**9)
            with self._metered(IDLE_S) as costs:
                self._idle_until(self._now_ns + IDLE_S * 10**9)
            return costs, 0
        self._run_command(["worker"], "limit_customers", scenario.has_options)
        divisor = max(scenario.jobs // ROUNDS_JOBS_MAX, 1)
        self._run_jobs(scenario, WARM_UP_ROUNDS // divisor)
        rounds = (ROUNDS if self._is_lockstep else REAL_ROUNDS) // divisor
        entries_before = self._step("leader")[2]
        self._holds_slow_timers = True
        with self._metered(rounds * scenario.jobs) as costs:
            self._run_jobs(scenario, rounds)
        self._holds_slow_timers = False
        return costs, rounds * scenario.jobs / (self._step("leader")[2] - entries_before)

    def _run_jobs(self, scenario: Scenario, rounds: int) -> None:
        """Run the rounds, and then let all roles finish their work on those jobs."""
        settled_ns = self._now_ns + SETTLED_NS
        for _ in range(rounds):
            (self._round_without_sdk if scenario.caller else self._round)(scenario)
        for _ in self._bounded("the jobs to complete"):
            self._pass_time(ROUND_NS)
            if self._step("worker", *NODES, "leader")[1] == self._submitted:
                break
        self._idle_until(self._now_ns + SETTLED_NS if scenario.caller else settled_ns)

    @contextmanager
    def _metered(self, divisor: int) -> Iterator[Costs]:
        """Yield a dictionary that gets the costs of the block, divided by `divisor`."""
        costs: Costs = {}
        before = {name: self._roles[name].read_meter(self._now_ns) for name in self._measured}
        for name in self._measured:
            self._roles[name].steps = 0
            self._ask(name, "start_meter")
        yield costs
        for name in self._measured:
            role, costs[name] = self._roles[name], {}
            for what, total in role.read_meter(self._now_ns).items():
                own = self._reading_costs[name].get(what, 0)
                own += role.steps * self._step_costs[name].get(what, 0)
                costs[name][what] = (total - before[name][what] - own) / divisor

    def _round(self, scenario: Scenario) -> None:
        self._pass_time(ROUND_NS)
        self._send(scenario)
        if self._is_lockstep:
            for _ in self._bounded("the jobs to be committed"):
                if self._step(*NODES, "leader")[0] == self._submitted:
                    break
                self._pass_time(ROUND_NS)
            self._step("worker")
        self._ask("client", "receive")

    def _round_without_sdk(self, scenario: Scenario) -> None:
        jobs, has_options, _, caller, uses_followers, _ = scenario
        self._submitted += jobs
        self._ask("client", "post", (jobs, has_options, caller, uses_followers))
        followers = NODES[1:] if uses_followers else ()
        for _ in self._bounded("the answers"):
            self._pass_time(ROUND_NS)
            if self._is_lockstep:
                self._step(*followers, *NODES, "leader", *followers, "worker")
            if not self._ask("client", "read_answers", 0 if self._is_lockstep else REPLY_S):
                break

    def _send(self, scenario: Scenario) -> None:
        self._submitted += scenario.jobs
        self._roles["client"].steps += 1
        self._ask("client", "send", (scenario.jobs, scenario.has_options))

    def _idle_until(self, end_ns: int) -> None:
        while self._now_ns < end_ns:
            self._pass_time(IDLE_STEP_NS)
            if self._is_lockstep:
                self._step(*NODES, "worker")

    def _run_command(self, names: Sequence[str], command: str, argument: object = None) -> Any:
        """Start a command in some roles, and return the list of their results."""
        for name in names:
            self._ask(name, command, argument)
        for _ in self._bounded(f"the command {command!r}"):
            self._pass_time(ROUND_NS)
            self._step(*NODES, "worker")
            results = [result for name in names for result in self._ask(name, "result")]
            if len(results) == len(names):
                break
        return results

    @staticmethod
    def _bounded(awaited: str) -> Iterator[int]:
        yield from range(STEPS_MAX)
        raise TimeoutError(f"the conductor has waited {STEPS_MAX} steps for {awaited}")

    def _pass_time(self, nanoseconds: int) -> None:
        self._now_ns += nanoseconds
        if not self._is_lockstep:
            time.sleep(nanoseconds / 1e9)

    def _step(self, *names: str) -> Any:
        """Give each role a turn, and return the progress of the last one."""
        for name in names:
            self._roles[name].steps += 1
            progress = self._ask(name, "step", self._holds_slow_timers)
        return progress

    def _ask(self, name: str, command: str, argument: object = None) -> Any:
        return self._roles[name].ask(self._now_ns, command, argument)


def measure(
    meter: str, scenarios: Sequence[str], measured: Sequence[str] = ROLES
) -> Iterator[tuple[str, Costs, float]]:
    """Yield the name of each scenario, and the results of `Conductor.measure` for it."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(2 * len(NODES))]
    peers, apis = tuple(sorted(addresses[::2])), addresses[1::2]
    options: dict[str, dict[str, Any]] = {
        name: {"listen": peer, "http": api, "peers": peers, "feature_level_delay_seconds": 0}
        for name, peer, api in zip(NODES, peers, apis, strict=True)
    }
    options["worker"] = options["client"] = {"url": f"http://{apis[0]}", "addresses": apis}
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-cost-")))
        roles = {}
        for name, own_options in options.items():
            has_meter = name in measured or meter == "cpu"
            roles[name] = Role(folder, name, meter if has_meter else "none", own_options)
            stack.callback(roles[name].kill)
        conductor = Conductor(roles, measured, is_lockstep=meter != "cpu")
        conductor.start(leader=peers[0])
        for name, scenario in SCENARIOS.items():
            if name in scenarios:
                yield name, *conductor.measure(scenario)


def total(costs: dict[str, float], kind: str) -> float:
    """Return the sum of one kind of cost, such as `calls`, over all functions."""
    return sum(value for what, value in costs.items() if what.startswith(kind))
