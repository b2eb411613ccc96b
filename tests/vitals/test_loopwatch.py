"""Tests the event loop watchdog: which stalls it reports or ignores, and when it gives up."""

import asyncio
import logging
import threading
from itertools import count
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from cluster.vitals import busy_share, event_loop_watchdog
from cluster.vitals import throttle_background_threads as pace
from cluster.vitals.event_loop_watchdog import PERIODIC_CHECK_S, LoopWatchdog

WARN_MS = 500
WARN_S = WARN_MS / 1000


class Watched:
    """A `LoopWatchdog` on a manual clock. The test takes the place of its thread."""

    def __init__(self, exit_s: float = 0.0) -> None:
        self.now_s = 100.0
        self.late_ms: list[int] = []
        self.stuck: list[str] = []
        self.chores = 0
        self.watch = LoopWatchdog(
            self.late_ms.append, WARN_MS, exit_s, self.stuck.append, self._chore, self._clock
        )
        self.watch._run = lambda: None  # type: ignore[method-assign]
        self.watch._exit_if_stuck = lambda: None  # type: ignore[method-assign]
        self.watch.start()
        self._pause_s = WARN_S
        self.watch._expected_wake_s = self.now_s + WARN_S

    def _clock(self) -> float:
        return self.now_s

    def _chore(self) -> None:
        self.chores += 1

    def turn(self, late_s: float = 0.0) -> None:
        """Simulates the event loop running the watchdog's timer, `late_s` seconds late."""
        self.watch.on_timer(self.now_s - late_s)

    def wake(self, late_s: float = 0.0) -> None:
        """Simulates the watchdog's thread waking up, `late_s` seconds after it planned to."""
        self.now_s += self._pause_s + late_s
        self._pause_s = self.watch.check(self.now_s)


def test_what_was_slow_before_the_watch_began_is_no_stall() -> None:
    watched = Watched()
    watched.now_s += 0.01
    watched.turn(late_s=3.0)
    assert watched.late_ms == [10]
    assert watched.watch.longest_stall_s == pytest.approx(0.01)


def test_a_loop_that_turns_is_left_alone(caplog: pytest.LogCaptureFixture) -> None:
    watched = Watched()
    for _ in range(20):
        watched.now_s += 0.05
        watched.turn(late_s=0.002)
    watched.wake()
    assert caplog.records == []
    assert set(watched.late_ms) <= {1, 2} and len(watched.late_ms) == 20
    assert watched.watch.stalls_total == 0


def test_the_thread_sleeps_until_the_loop_would_be_late() -> None:
    watched = Watched()
    watched.now_s += 0.4
    watched.turn()
    assert watched.watch.check(watched.now_s) == pytest.approx(WARN_S)


def test_a_stall_is_one_line_with_the_stack_and_one_count(caplog: pytest.LogCaptureFixture) -> None:
    watched = Watched()
    for _ in range(5):
        watched.wake()
    watched.turn(late_s=watched.now_s - 100.0)
    assert watched.watch.stalls_total == 1
    (line,) = [record.getMessage() for record in caplog.records]
    assert line.startswith("the event loop has stood still for 0.50 s (")
    assert "s of it on the CPU): " in line
    assert "cluster/vitals/event_loop_watchdog.py:" in line and " < " in line
    assert "\n" not in line
    watched.wake()
    watched.wake()  # the next stall is another one
    assert watched.watch.stalls_total == 2


def test_a_pause_of_the_whole_process_is_not_reported_as_stuck(
    caplog: pytest.LogCaptureFixture,
) -> None:
    watched = Watched(exit_s=5.0)
    watched.wake(late_s=60.0)
    assert (caplog.records, watched.stuck) == ([], [])
    watched.turn(late_s=60.0)
    (line,) = [record.getMessage() for record in caplog.records]
    assert "stood still for 60.00 s" in line and "no stack was captured" in line
    assert watched.watch.stalls_total == 1
    assert watched.watch.longest_stall_s == 60.0


def test_a_loop_that_is_stuck_after_a_pause_is_detected(
    caplog: pytest.LogCaptureFixture,
) -> None:
    watched = Watched()
    watched.wake(late_s=60.0)
    watched.wake()
    assert watched.watch.stalls_total == 1
    assert "has stood still for 61." in caplog.records[0].getMessage()


def check_for_exit(watched: Watched, *events: str) -> None:
    """Runs the thread that decides on the exit. One event happens before each of its checks."""
    remaining = iter(events)

    def wait(seconds: float) -> bool:
        event = next(remaining, "stop")
        watched.now_s += 60.0 if event == "pause" else seconds
        if event == "turn":
            watched.turn()
        return event == "stop"

    with patch.object(watched.watch._ended, "wait", wait):
        LoopWatchdog._exit_if_stuck(watched.watch)


def test_a_loop_that_is_stuck_for_good_is_given_up_once() -> None:
    watched = Watched(exit_s=3.0)
    check_for_exit(watched, *["silence"] * 9, "turn", *["silence"] * 30)
    (why,) = watched.stuck
    assert "has stood still for 3.00 s" in why and "event_loop_watchdog.py" in why


def test_pauses_of_the_whole_process_do_not_count_towards_giving_up() -> None:
    watched = Watched(exit_s=3.0)
    check_for_exit(watched, *["pause"] * 4, "turn")
    assert watched.stuck == []


def test_without_an_exit_timeout_a_stall_is_only_logged() -> None:
    watched = Watched()
    for _ in range(100):
        watched.wake()
    assert watched.watch.stalls_total == 1


def test_the_periodic_callback_runs_once_a_second() -> None:
    watched = Watched()
    for _ in range(20):
        watched.turn()
        watched.wake()
    assert (
        20 * WARN_S / PERIODIC_CHECK_S - 1 <= watched.chores <= 20 * WARN_S / PERIODIC_CHECK_S + 1
    )


@pytest.mark.real
async def test_the_thread_sees_where_a_real_loop_stands(caplog: pytest.LogCaptureFixture) -> None:
    seen = threading.Event()

    class Listener(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            seen.set()

    logger = logging.getLogger("quorate.vitals")
    listener = Listener()
    logger.addHandler(listener)
    now_s = [100.0]  # With a real clock, a busy machine could stall the loop in another place.
    watch = LoopWatchdog(lambda late_ms: None, 20, 0.0, None, clock=lambda: now_s[0])

    def block_the_loop() -> None:
        now_s[0] += 0.025
        stand_still_until(seen)

    watch.start()
    try:
        await asyncio.sleep(0)
        block_the_loop()
    finally:
        watch.stop()
        logger.removeHandler(listener)
    assert "in block_the_loop < " in caplog.text
    assert watch.stalls_total == 1


def stand_still_until(seen: threading.Event) -> None:
    assert seen.wait(10)


@pytest.mark.real
async def test_a_zero_threshold_disables_the_watch(caplog: pytest.LogCaptureFixture) -> None:
    done = threading.Event()
    watch = LoopWatchdog(lambda late_ms: None, 0, 1.0, lambda why: None, done.set)
    watch.start()
    try:
        stand_still_until(done)
    finally:
        watch.stop()
    assert watch.stalls_total == 0
    assert caplog.records == []


def test_a_stall_explains_what_happens_right_after_it() -> None:
    """The stall is visible even to code that runs before the loop's timers, and fades later."""
    watched = Watched()
    watched.now_s += 0.4
    assert watched.watch.stall_seconds() == pytest.approx(0.4)
    watched.turn(late_s=0.4)
    assert watched.watch.stall_seconds() == pytest.approx(0.4)
    for _ in range(30):
        watched.now_s += 0.05
        watched.turn(late_s=0.001)
    assert watched.watch.stall_seconds() == pytest.approx(0.001)


@pytest.mark.parametrize(("share", "load"), [(0.0, 0.0), (0.03, 0.1), (0.3, 1.0), (1.0, 1.0)])
def test_the_load_follows_the_time_on_the_cpu(
    monkeypatch: pytest.MonkeyPatch, share: float, load: float
) -> None:
    cpu_s = [0.0]
    monkeypatch.setattr(event_loop_watchdog, "time", SimpleNamespace(thread_time=lambda: cpu_s[0]))
    watched = Watched()
    for each in [1.0] * 100 + [share] * 100:
        watched.now_s += 0.05
        cpu_s[0] += 0.05 * each
        watched.turn()
    assert watched.watch.load() == pytest.approx(load, abs=0.01)


@pytest.mark.parametrize(
    ("running", "waiting", "seconds", "share"),
    [(0.2, 0.0, 30, 0.2), (1.0, 0.0, 30, 1.0), (0.3, 0.7, 30, 1.0), (1.0, 0.0, 3, 0.2)],
    ids=["light load", "saturated", "saturated on a shared core", "a burst"],
)
def test_the_loop_is_busy_while_it_runs_or_waits_for_a_core(
    monkeypatch: pytest.MonkeyPatch, running: float, waiting: float, seconds: int, share: float
) -> None:
    used = SimpleNamespace(cpu_s=0.0, waited_s=0.0, thread_time=lambda: used.cpu_s)
    monkeypatch.setattr(event_loop_watchdog, "time", used)
    monkeypatch.setattr(busy_share, "seconds_waited_for_core", lambda thread: used.waited_s)
    watched = Watched()

    def live(seconds: int, running: float, waiting: float) -> None:
        for _ in range(seconds):
            watched.now_s += 1
            used.cpu_s += running
            used.waited_s += waiting
            watched.turn()
            watched.watch.check(watched.now_s)

    live(seconds, running, waiting)
    assert watched.watch.busy.share == share
    assert bool(watched.watch.busy.warnings()) == (share == 1)
    live(10, 0, 0)
    assert watched.watch.busy.share == 0


def test_without_the_kernels_figures_only_cpu_time_counts_as_busy() -> None:
    busy = busy_share.BusyShare()
    busy.measure(thread_id=0, at_s=0, cpu_s=0)
    busy.measure(thread_id=0, at_s=10, cpu_s=4)
    assert busy.share == 0.4


@pytest.mark.parametrize("load", [0.0, 0.5])
def test_a_throttled_thread_sleeps_in_proportion_to_load_up_to_a_limit(
    monkeypatch: pytest.MonkeyPatch, load: float
) -> None:
    rests_s: list[float] = []
    clock = SimpleNamespace(monotonic=count().__next__, sleep=rests_s.append)
    monkeypatch.setattr(pace, "time", clock)
    assert [*pace.ThreadThrottle(lambda: load).throttled(range(1_000))] == [*range(1_000)]
    assert rests_s == ([pace.SLEEP_S * load] * pace.SLEEPS_MAX if load else [])
