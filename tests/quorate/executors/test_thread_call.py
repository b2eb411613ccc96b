"""Tests that `ThreadCall` interrupts a plain function without side effects on its process."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

from quorate.application.durable.interruptible_thread_call import ThreadCall, ThreadStopped

PROFILED = """
import cProfile
from quorate.application.durable.interruptible_thread_call import ThreadCall, ThreadStopped

def ends_late():
    try:
        call.interrupt()
        while True:
            pass
    except ThreadStopped:
        return "late"

assert ThreadCall(lambda: "done")() == "done"
call = ThreadCall(ends_late)
assert call() == "late"
print(cProfile.Profile().runcall(lambda: sum(n for n in range(9))))
"""


def test_a_function_ends_where_it_is_and_its_thread_goes_on() -> None:
    runs = Event()

    def hangs() -> None:
        runs.set()
        while True:
            pass

    with ThreadPoolExecutor(1) as thread:
        for _ in range(10):
            runs.clear()
            call = ThreadCall(hangs)
            ended = thread.submit(call)
            assert runs.wait(60)
            call.interrupt()
            with pytest.raises(ThreadStopped):
                ended.result(60)
            call.interrupt()  # too late
            assert thread.submit(ThreadCall(lambda: sum(range(1_000)))).result(60) == 499_500


def test_a_late_interrupt_does_not_hit_the_next_function() -> None:
    with ThreadPoolExecutor(1) as thread:
        for _ in range(200):
            call = ThreadCall(lambda: "done")
            ended = thread.submit(call)
            call.interrupt()
            assert ended.exception(60) is None or isinstance(ended.exception(), ThreadStopped)
            assert thread.submit(lambda: "next").result(60) == "next"


@pytest.mark.real
def test_a_process_can_be_profiled_after_its_plain_functions() -> None:
    told = subprocess.run(
        [sys.executable, "-c", PROFILED], capture_output=True, text=True, timeout=60, check=True
    )
    assert told.stdout == "36\n", told
