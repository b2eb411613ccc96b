"""Tests that each rule for restores finds its planted violation, and none in a valid restore."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from chaos.live.clients.request_log import Act, Cut, Ending, Submission, Told, Version, Window
from chaos.live.judge.guarantees import Life
from chaos.live.judge.observed_state import Seen, SeenJob
from chaos.live.restores.rules import RULES, Base, Scene, alike, apart, judge
from quorate.contrib.drill.worker_attempt_log import Run

CUT = Cut(index=100, now=10_000)
BEFORE = Window(5_000, 40, 5_010, 45)
AFTER = Window(11_000, 101, 11_010, 105)
LOST = Window(9_000, 90)  # unanswered, so it may or may not be applied


def told() -> Told:
    """Jobs 1 to 6 were acknowledged before the cut, 7 after it, and 8 got no response. Run times
    count from second 0 of the epoch."""
    return Told(
        submissions=[
            Submission(BEFORE, "a", ("a/0 work", "a/1 work"), (("1", "2"),)),
            Submission(BEFORE, "b", ("b/0 work",), (("3",),)),
            Submission(BEFORE, "c", ("c/0 doomed",), (("4",),)),
            Submission(BEFORE, "d", ("d/0 work",), (("5",),), unique_key="u"),
            Submission(BEFORE, "e", ("e/0 work",), (("5",),), unique_key="u", existed=True),
            Submission(BEFORE, "f", ("f/0 work",), (("6",),)),
            Submission(AFTER, "g", ("g/0 work",), (("7",),)),
            Submission(LOST, "h", ("h/0 work",)),
        ],
        endings=[
            Ending(BEFORE, "1", "completed", 1, "by 1"),
            Ending(BEFORE, "4", "failed", 1, None),
            Ending(AFTER, "3", "completed", 1, "by 1"),
        ],
        acts=[Act(BEFORE, "cancel", "6", True), Act(AFTER, "cancel", "5", True)],
        schedules={
            "s": [Version(BEFORE, ["x"], 1), Version(BEFORE, ["y"], 2), Version(AFTER, ["z"], 3)],
            "gone": [Version(BEFORE, ["x"], 1), Version(BEFORE, None)],
            "open": [Version(BEFORE, ["x"], 1), Version(LOST, None, is_unknown=True)],
        },
        calendars={"c": [Version(BEFORE, ["2090-01-01"], 1)], "late": [Version(AFTER, [], 1)]},
        runs=[
            Run("1", 1, "w", 5.0, 5.005, "completes"),
            Run("3", 1, "w", 9.5, 11.0, "completes"),
            Run("4", 1, "w", 5.0, 5.005, "fails"),
        ],
    )


def seen() -> Seen:
    return Seen(
        jobs={
            "1": SeenJob("completed", "a/0 work", 1, "by 1"),
            "2": SeenJob("pending", "a/1 work", 0),
            "3": SeenJob("pending", "b/0 work", 1),
            "4": SeenJob("failed", "c/0 doomed", 1),
            "5": SeenJob("pending", "d/0 work", 0, unique_key="u"),
            "6": SeenJob("cancelled", "f/0 work", 0),
            "8": SeenJob("pending", "h/0 work", 0),
            "9": SeenJob("pending", "y", 0, schedule_id="s"),
        },
        schedules={"s": (["y"], 2), "open": (["x"], 1)},
        calendars={"c": (["2090-01-01"], 1)},
        next_job_id=1_000_009,
        requests={
            "a": ("1", "2"),
            "b": ("3",),
            "c": ("4",),
            "d": ("5",),
            "e": ("5",),
            "f": ("6",),
            "h": ("8",),
        },
        uniques={"u": "5"},
    )


def scene(has_history: bool = True, backup_ms: int = 4_000) -> Scene:
    return Scene([Life(told(), CUT)], seen(), base=Base(30, backup_ms, has_history))


def lose(found: Seen) -> None:
    del found.jobs["2"]


def mix_up(found: Seen) -> None:
    found.jobs["2"].mark = "b/0 work"


def know_what_came_later(found: Seen) -> None:
    found.jobs["7"] = SeenJob("pending", "g/0 work", 0)


def make_up(found: Seen) -> None:
    found.jobs["10"] = SeenJob("pending", "nobody's", 0)


def make_twice(found: Seen) -> None:
    found.jobs["10"] = SeenJob("pending", "b/0 work", 0)


def complete_what_ran(found: Seen) -> None:
    found.jobs["3"] = SeenJob("completed", "b/0 work", 1, "by 1")


def end_otherwise(found: Seen) -> None:
    found.jobs["1"].output = "by 2"


def revive_what_was_cancelled(found: Seen) -> None:
    found.jobs["6"].status = "pending"


def give_an_attempt_again(found: Seen) -> None:
    found.jobs["3"].attempt = 0


def let_run(found: Seen) -> None:
    found.jobs["3"].status = "running"


def give_up(found: Seen) -> None:
    found.jobs["3"].status = "failed"


def keep_workers(found: Seen) -> None:
    found.workers = 1


def go_back(found: Seen) -> None:
    found.schedules["s"] = (["y"], 1)


def define_as_later(found: Seen) -> None:
    found.schedules["s"] = (["z"], 3)


def bring_back(found: Seen) -> None:
    found.schedules["gone"] = (["x"], 1)


def forget_a_calendar(found: Seen) -> None:
    found.calendars.clear()


def know_a_later_calendar(found: Seen) -> None:
    found.calendars["late"] = ([], 1)


def forget_a_request(found: Seen) -> None:
    assert found.requests is not None
    del found.requests["b"]


def let_go_of_a_unique_key(found: Seen) -> None:
    found.uniques = {}


def share_a_unique_key(found: Seen) -> None:
    found.jobs["2"].unique_key = "u"


def give_numbers_again(found: Seen) -> None:
    found.next_job_id = 7


PLANTED: list[tuple[str, Callable[[Seen], None]]] = [
    ("acknowledged", lose),
    ("acknowledged", mix_up),
    ("asked", know_what_came_later),
    ("asked", make_up),
    ("asked", make_twice),
    ("later", complete_what_ran),
    ("ended", end_otherwise),
    ("ended", revive_what_was_cancelled),
    ("retried", give_an_attempt_again),
    ("retried", let_run),
    ("retried", give_up),
    ("retried", keep_workers),
    ("definitions", go_back),
    ("definitions", define_as_later),
    ("definitions", bring_back),
    ("definitions", forget_a_calendar),
    ("definitions", know_a_later_calendar),
    ("keys", forget_a_request),
    ("keys", let_go_of_a_unique_key),
    ("keys", share_a_unique_key),
    ("numbers", give_numbers_again),
]


def test_a_valid_restore_has_no_fault() -> None:
    assert judge(scene()) == []


@pytest.mark.parametrize(("rule", "plant"), PLANTED, ids=[plant.__name__ for _, plant in PLANTED])
def test_a_planted_fault_is_found(rule: str, plant: Callable[[Seen], None]) -> None:
    doctored = scene()
    plant(doctored.seen)
    assert rule in {fault.rule for fault in judge(doctored)}


def test_every_rule_has_a_planted_fault() -> None:
    assert {rule.__name__ for rule in RULES} == {rule for rule, _ in PLANTED}


def test_without_history_only_jobs_that_ended_before_the_backup_may_be_missing() -> None:
    bare = scene(has_history=False, backup_ms=6_000)
    del bare.seen.jobs["1"], bare.seen.jobs["6"]
    assert judge(bare) == []
    early = scene(has_history=False, backup_ms=4_000)
    del early.seen.jobs["1"]  # it ended after the backup, so the log has it
    assert {fault.rule for fault in judge(early)} == {"acknowledged", "ended", "retried"}


def test_restores_to_one_index_differ_only_in_old_history() -> None:
    one, other = seen(), seen()
    del other.jobs["1"]
    assert list(alike(one, other)) == []
    del other.jobs["2"]
    other.schedules["s"] = (["y"], 3)
    assert [fault.text.split()[0] for fault in alike(one, other)] == ["job", "schedules:"]


def test_attempts_and_versions_reused_by_two_incarnations_are_found() -> None:
    other = Told(
        schedules={"s": [Version(AFTER, ["x"], 1), Version(AFTER, ["w"], 3)], "t": []},
        runs=[Run("1", 2, "w", 5.0), Run("3", 1, "w", 5.0)],
    )
    texts = [fault.text for fault in apart(told(), other)]
    assert texts == [
        "attempt 1 of job 3 ran in both incarnations",
        "version 3 of s was reused: ['w'] and ['z']",
    ]


def test_a_request_answered_before_the_target_time_must_be_restored() -> None:
    """The restore ended at entry 42, but the response at entry 45 came before the target time."""
    cut = Cut(index=42, now=4_000, until=6_000)
    assert cut.has(BEFORE)
    assert not replace(cut, until=0).has(BEFORE)


def test_a_second_restore_must_keep_the_jobs_of_the_first_incarnation() -> None:
    """The first restore loses job 7. Its client repeats the request and gets a new id."""
    again = Told(submissions=[Submission(AFTER, "g", ("g/0 work",), (("1000009",),))])
    later = Life(again, Cut(index=200, now=20_000))
    found = seen()
    found.jobs["1000009"] = SeenJob("pending", "g/0 work", 0)
    found.next_job_id = 2_000_010
    assert found.requests is not None
    found.requests["g"] = ("1000009",)
    both = Scene([Life(told(), CUT), later], found, base=Base(30, 4_000, True))
    assert judge(both) == []
    del found.jobs["2"]
    assert {fault.rule for fault in judge(both)} == {"acknowledged"}
