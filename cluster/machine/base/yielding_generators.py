"""Helpers for `Yielding`: generators that split long work and yield so that the event loop can
run."""

from collections.abc import Generator

from cluster.machine.base.command_results import Result

type Yielding[T] = Generator[None, None, T]


def run_to_end[T](work: Yielding[T]) -> T:
    """Run the generator to its end and return its result."""
    while True:
        try:
            next(work)
        except StopIteration as done:
            answer: T = done.value
            return answer


def run_if_no_yield[T](work: Yielding[T]) -> T | None:
    """Return the generator's result if it finishes without yielding. Otherwise close it and return
    None."""
    try:
        next(work)
    except StopIteration as done:
        answer: T = done.value
        return answer
    work.close()
    return None


def as_yielding(result: Result | Yielding[Result]) -> Yielding[Result]:
    """Return a reducer's result, running the reducer's generator if it returned one."""
    if isinstance(result, Generator):
        return (yield from result)
    return result
