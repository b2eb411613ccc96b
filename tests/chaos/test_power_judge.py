"""Tests that the power-loss judge uses the responses up to the loss's position in the log."""

from pathlib import Path
from typing import Any

import pytest

from chaos.live.clients.request_log import Ending, Submission, Told, Version, Window
from chaos.live.judge.guarantees import Life, Scene, broken
from chaos.live.judge.observed_state import Seen, SeenJob
from chaos.live.power.judge import backup_faults
from chaos.live.power.responses import Members, Moment, Operations, moments

FIRST, SECOND, UNANSWERED = (
    *(SeenJob("completed", "x", 1, "by 1"), SeenJob("pending", "z", 0), SeenJob("pending", "y", 0)),
)
MEMBERS = [(0, Members(frozenset({"n1"})))]


def told() -> Told:
    """Job 1 was acknowledged and seen to end, job 2 acknowledged later, and `y` unanswered."""
    return Told(
        submissions=[
            Submission(Window(10, 0, 15, 3), "a", ("x",), (("1",),)),
            Submission(Window(20, 3, 25, 5), "b", ("z",), (("2",),)),
            Submission(Window(30, 5), "c", ("y",)),
        ],
        endings=[Ending(Window(16, 3, 18, 4), "1", "completed", 1, "by 1")],
    )


def faults(moment: int, **jobs: SeenJob) -> list[str]:
    seen = Seen({name[1:]: job for name, job in jobs.items()})
    return [fault.text for fault in broken(Scene([Life(told(), Moment(now=moment))], seen))]


def test_an_unanswered_submission_may_exist_or_not() -> None:
    assert faults(40, j1=FIRST, j2=SECOND) == []
    assert faults(40, j1=FIRST, j2=SECOND, j3=UNANSWERED) == []


@pytest.mark.parametrize(
    ("jobs", "fault"),
    [
        ({"j1": FIRST}, "job 2 (z) is lost"),
        ({"j1": FIRST, "j3": SECOND}, "job 2 (z) is lost"),
        ({"j1": FIRST, "j2": SECOND, "j3": SECOND}, "jobs 2 and 3 duplicate z"),
        ({"j1": SeenJob("pending", "x", 0), "j2": SECOND}, "a client saw Ending"),
        ({"j1": SeenJob("completed", "x", 2, "by 2"), "j2": SECOND}, "a client saw Ending"),
        (
            {"j1": FIRST, "j2": SECOND, "j3": SeenJob("pending", "?", 0)},
            "no client submitted job 3",
        ),
    ],
)
def test_a_job_that_contradicts_a_response_is_a_fault(jobs: dict[str, SeenJob], fault: str) -> None:
    assert any(fault in found for found in faults(40, **jobs))


def test_only_responses_before_the_loss_count() -> None:
    assert faults(22, j1=FIRST) == []
    assert faults(22, j1=FIRST, j2=SECOND) == []
    assert "postdates" in faults(19, j1=FIRST, j2=SECOND)[0]
    assert "is lost" in faults(15)[0]  # acknowledged exactly at the loss
    assert moments(told(), Operations(MEMBERS), 16) == [[25], [18]]


@pytest.mark.parametrize(
    ("moment", "values"),
    [(5, {None}), (12, {None, "a"}), (20, {"a"}), (32, {"a", "b"}), (50, {"b"}), (70, {"d"})],
)
def test_a_schedule_has_its_acknowledged_or_in_flight_value(moment: int, values: set[Any]) -> None:
    windows = (Window(10, 0, 15), Window(30, 0, 35), Window(60, 0, 65))
    story = [Version(*each) for each in zip(windows, "abd", (1, 2, 3), strict=True)]
    life = Life(Told(schedules={"s": story}), Moment(now=moment))

    def is_right(value: str | None) -> bool:
        found = {} if value is None else {"s": (value, " abd".index(value))}
        return not broken(Scene([life], Seen(schedules=found)))

    assert {value for value in (None, "a", "b", "d") if is_right(value)} == values


def test_a_reported_backup_that_is_gone_is_a_fault(tmp_path: Path) -> None:
    whole = Operations(MEMBERS, {"a.tar": (10, 7)})
    assert "a.tar was reported" in next(backup_faults(whole, tmp_path))
    assert [*backup_faults(whole.until(9), tmp_path)] == []
    assert whole.until(10).backups
