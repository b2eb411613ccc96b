"""Tests a drill's verdicts on altered data: each kind of damage fails the matching criterion."""

import json
import os
from pathlib import Path
from typing import Any

import pytest

from quorate.cli import main
from quorate.contrib.drill import backup_and_disaster_recovery, pass_criteria
from quorate.contrib.drill import job_comparison as compare
from quorate.contrib.drill.background_load import longest_gap
from quorate.contrib.drill.pass_criteria import Criterion
from quorate.contrib.drill.report import (
    ABORTED,
    FAIL,
    PASS,
    DrillReport,
    DrillStepResult,
    format_markdown,
    verdict,
    write_report,
)
from quorate.contrib.drill.restored_cluster import capture_backup, newest_backup
from quorate.contrib.drill.step import DrillError
from quorate.contrib.drill.submit_and_sample_jobs import ClusterJobCounts


def job(status: str = "pending", **fields: Any) -> dict[str, Any]:
    plain = {"name": "mail", "queue": "q", "payload": {"to": "a"}, "attempt": 0, "failures": 0}
    return {**plain, "status": status, "reason": None, "worker_id": None, **fields}


JOBS = {
    "1": job("completed", attempt=1, output=7),
    "2": job("failed", attempt=1, failures=1, error_type="Broken"),
    "3": job(scheduled_at="2026-11-21T15:00:00.000Z"),
    "4": job("running", attempt=2, failures=1, worker_id="w7"),
}


def doctored(job_id: str, **fields: Any) -> dict[str, dict[str, Any]]:
    return {**JOBS, job_id: {**JOBS[job_id], **fields}}


def without(job_id: str) -> dict[str, dict[str, Any]]:
    return {i: each for i, each in JOBS.items() if i != job_id}


def test_unchanged_jobs_pass() -> None:
    assert compare.strict_differences(JOBS, JOBS) == []
    assert compare.unexpected_changes(JOBS, JOBS) == []
    later = doctored("3", reason="no_worker", next_run=None)
    assert compare.strict_differences(JOBS, later) == []


@pytest.mark.parametrize(
    ("after", "told"),
    [
        (without("3"), "job 3 (pending) is missing"),
        (doctored("1", output=8), "job 1: output was 7, is 8"),
        (doctored("2", status="pending"), "job 2: status was 'failed', is 'pending'"),
        (doctored("3", payload={"to": "b"}), "job 3: payload was {'to': 'a'}, is {'to': 'b'}"),
        (doctored("4", attempt=3), "job 4: attempt was 2, is 3"),
        (doctored("4", novelty=1), "job 4: novelty was None, is 1"),
    ],
)
def test_any_field_that_differs_is_reported(after: dict[str, Any], told: str) -> None:
    assert compare.strict_differences(JOBS, after) == [told]


def test_jobs_of_other_users_may_advance_but_not_regress() -> None:
    gone_on = {
        **JOBS,
        "3": job("completed", attempt=1, scheduled_at="2026-11-21T15:00:00.000Z"),
        "4": job(attempt=2, failures=2),
    }
    assert compare.unexpected_changes(JOBS, gone_on) == []
    assert compare.unexpected_changes(JOBS, doctored("4", attempt=1)) == [
        "job 4: attempt fell from 2 to 1"
    ]
    assert compare.unexpected_changes(JOBS, doctored("4", queue="other")) != []
    assert compare.unexpected_changes(JOBS, doctored("1", attempt=2)) != []


def test_a_restored_job_that_ran_has_lost_its_attempt() -> None:
    waits = doctored("4", status="pending", worker_id=None, expires_at="2026-11-21T16:00:00.000Z")
    runs = doctored("4", status="running", attempt=3, worker_id="w9")
    leaps = doctored("4", status="running", attempt=4_001, failures=2, worker_id="w9")
    dead = doctored("4", status="failed", failures=2, worker_id=None)
    for restored in (waits, runs, leaps, dead):
        assert compare.restore_differences(JOBS, JOBS, restored) == []
    (fault,) = compare.restore_differences(JOBS, JOBS, JOBS)
    assert fault.startswith("job 4: attempt 2 has not ended as lost")
    assert compare.restore_differences(JOBS, JOBS, doctored("4", status="pending", failures=0))


def test_a_restored_job_is_as_it_was_unless_it_moved_during_the_backup() -> None:
    good = doctored("4", status="pending", failures=2)
    moved = doctored("3", status="running", attempt=1)
    damaged = {**good, "3": {**good["3"], "scheduled_at": None}}
    assert compare.restore_differences(JOBS, moved, {**good, "3": moved["3"]}) == []
    assert (
        compare.restore_differences(JOBS, moved, damaged) == []
    )  # A job that changed during the backup may be in either state.
    assert len(compare.restore_differences(JOBS, JOBS, damaged)) == 1
    assert len(compare.restore_differences(JOBS, moved, {**good, "3": job(name="other")})) == 1


def failed(*judged: Criterion) -> list[str]:
    return [c.name for c in judged if not c.passed]


def test_counts() -> None:
    before = compare.count_by_status(JOBS.values())
    assert failed(pass_criteria.same_counts("a", before, {**before, "skipped": 0})) == []
    assert failed(pass_criteria.same_counts("a", before, {**before, "pending": 2})) == ["a"]
    assert failed(pass_criteria.at_least("b", 7, 7), pass_criteria.at_least("c", 7, 6)) == ["c"]


def counts(live: int, dead: int, **totals: int) -> ClusterJobCounts:
    """The numbers of a cluster in which nothing was ever cancelled or skipped."""
    none = dict.fromkeys(("submitted", "completed", "failed", "cancelled", "skipped", "revived"), 0)
    return ClusterJobCounts({"pending": live, "running": 0}, {**none, **totals}, dead, 1)


LIVE, DEAD = "live jobs of the cluster, restored", "dead letters of the cluster, restored"


@pytest.mark.parametrize(
    ("live", "dead", "told"),
    [
        (310, 24, []),
        (310, 21, []),  # Three were purged between the counts, perhaps before the backup.
        (309, 24, [LIVE]),
        (311, 24, [LIVE]),
        (310, 20, [DEAD]),
        (310, 25, [DEAD]),
    ],
)
def test_one_job_that_a_restored_cluster_lacks_is_noticed_under_any_load(
    live: int, dead: int, told: list[str]
) -> None:
    before = counts(300, 20, submitted=2_000, completed=1_680, failed=20)
    later = counts(500, 67, submitted=9_000, completed=8_430, failed=70)
    restored = counts(live, dead, submitted=2_100, completed=1_766, failed=24)
    assert failed(*backup_and_disaster_recovery.count_criteria(before, later, restored)) == told


def test_a_job_that_ended_meanwhile_may_be_in_no_backup() -> None:
    later = {**without("3"), "4": job("completed", attempt=2, failures=1)}
    assert compare.without_ended_before_backup(JOBS, JOBS, {}).keys() == {
        "3",
        "4",
    }  # these must be there
    assert compare.without_ended_before_backup(JOBS, later, {}) == {}
    assert (
        compare.without_ended_before_backup(JOBS, later, JOBS) == JOBS
    )  # what is there is compared


def test_success_must_be_above_its_share() -> None:
    statuses = {"completed": 991, "failed": 9}
    assert pass_criteria.succeeded("s", 1000, statuses, 0.99).passed
    assert not pass_criteria.succeeded("s", 1000, {"completed": 990, "failed": 10}, 0.99).passed
    assert not pass_criteria.succeeded("s", 0, {}, 0.99).passed


def test_times_and_gaps() -> None:
    assert pass_criteria.duration_within("RTO", 119.9, 120).passed
    assert not pass_criteria.duration_within("RTO", 120.0, 120).passed
    assert pass_criteria.duration_within("RTO", None, 120).found == "did not happen in that time"
    assert not pass_criteria.duration_within("RTO", None, 120).passed
    assert longest_gap([0, 1, 2, 5, 6], since=2.5, until=6) == 3
    assert longest_gap([0, 1], since=2, until=9) == 8  # it began before the fault was made
    assert longest_gap([], since=2, until=9) == 7


def test_lost_jobs() -> None:
    acks = ["1", "2", "3", "4"]
    assert pass_criteria.nothing_lost("RPO", acks, set(acks)).passed
    lost = pass_criteria.nothing_lost("RPO", acks, {"1", "2"})
    assert (lost.passed, lost.found) == (False, "2 of 4 missing: 3, 4")
    assert pass_criteria.no_gaps("holes", acks, {"1", "2"}).passed
    assert pass_criteria.no_gaps("holes", acks, set()).passed
    hole = pass_criteria.no_gaps("holes", acks, {"1", "3"})
    assert (hole.passed, hole.found) == (False, "1 later jobs are there, e.g. 3")


def story(*events: tuple[str, int | None]) -> list[dict[str, Any]]:
    return [{"event": event, "attempt": attempt} for event, attempt in events]


def test_a_job_ends_once() -> None:
    good = story(("created", None), ("started", 1), ("lost", 1), ("started", 2), ("completed", 2))
    dead = story(("created", None), ("started", 1), ("failed", 1), ("dead_letter", None))
    assert pass_criteria.ended_once("ends", {"1": good, "2": dead}).passed
    twice = [*good, {"event": "completed", "attempt": 2}]
    assert "ended 2 times" in pass_criteria.ended_once("ends", {"1": twice}).found
    skipped = story(("started", 1), ("started", 3), ("completed", 3))
    assert "had attempts [1, 3]" in pass_criteria.ended_once("ends", {"1": skipped}).found
    assert pass_criteria.ended_once("ends", {"1": skipped}, restored=True).passed
    for attempts in ((1, 3, 5), (2, 1), (1, 1)):  # one leap only, and never back
        more = story(*(("started", attempt) for attempt in attempts), ("completed", None))
        assert not pass_criteria.ended_once("ends", {"1": more}, restored=True).passed
    open_end = story(("created", None), ("started", 1))
    assert not pass_criteria.ended_once("ends", {"1": open_end}).passed


def step(outcome: str = "done") -> DrillStepResult:
    return DrillStepResult("fault", "kill | it", outcome, 0.25)


def test_a_drill_passes_only_if_all_steps_and_criteria_pass() -> None:
    good, bad = pass_criteria.values_equal("a", 1, 1), pass_criteria.values_equal("b", 1, 2)
    assert verdict([good], [step()]) == PASS
    assert verdict([good, bad], [step()]) == FAIL
    assert verdict([good], [step(), step("failed")]) == FAIL
    assert verdict([good], [step("skipped")]) == FAIL
    assert verdict([], [step()]) == FAIL
    assert verdict([good], [step("aborted")]) == ABORTED
    assert verdict([good], [step("aborted"), step("failed")]) == FAIL  # The failback failed.
    assert verdict([good, bad], [step("aborted")]) == FAIL  # A failed criterion outranks an abort.


def test_a_report_is_written_as_markdown_and_json(tmp_path: Path) -> None:
    report = DrillReport(
        drill="failover",
        id="drill-0a1b",
        summary="The leader goes.",
        began="2026-11-21T15:00:00Z",
        rto_seconds=0.31,
        rto_of="gap",
        rpo_jobs=2,
        rpo_seconds=1.5,
        steps=[step()],
        criteria=[
            pass_criteria.duration_within("RTO", 0.31, 120),
            pass_criteria.nothing_lost("RPO", ["1"], []),
        ],
    )
    text = format_markdown(report)
    assert "| RTO | less than 2 min | 310 ms | PASS |" in text
    assert "| RPO | all 1 acknowledged jobs | 1 of 1 missing: 1 | FAIL |" in text
    assert "* RPO 2 acknowledged jobs lost, 1.50 s of work" in text
    assert "| fault | kill \\| it | 250 ms | done |" in text
    page, data = write_report(report, tmp_path / "new")
    assert page.name == "2026-11-21-failover-0a1b.md"
    assert page.read_text() == text
    assert json.loads(data.read_bytes())["criteria"][1]["passed"] is False


def test_the_newest_backup_is_chosen_and_its_log_is_frozen(tmp_path: Path) -> None:
    kept, frozen = tmp_path / "kept", tmp_path / "frozen"
    kept.mkdir()
    with pytest.raises(DrillError, match=r"no full backup \(full-\*\.tar\)"):
        newest_backup(kept)
    for index in (7, 12):
        (kept / f"full-{index:020d}-{1:014d}.tar").write_text(str(index))
    log = kept / log_name(13, "a")
    log.write_text("before")
    capture_backup(kept, frozen)
    log.write_text("before and after")
    assert newest_backup(frozen).read_text() == "12"
    assert (frozen / log.name).read_text() == "before"


def log_name(first: int, writer: str) -> str:
    return f"log-{first:020d}-{writer * 16}.kept"


@pytest.mark.parametrize("is_far", [False, True], ids=["same file system", "another one"])
def test_a_drill_takes_only_what_it_restores_and_copies_only_what_grows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_far: bool
) -> None:
    def refuse(*_: object) -> None:
        raise OSError("Invalid cross-device link")

    kept, frozen = tmp_path / "kept", tmp_path / "frozen"
    kept.mkdir()
    fulls = [f"full-{index:020d}-{1:014d}.tar" for index in (50, 100)]
    gone = [log_name(1, "a"), log_name(40, "a"), log_name(60, "b")]
    settled = [log_name(90, "a"), log_name(101, "b")]
    growing = [log_name(102, "a"), log_name(7, "c")]  # Writer c has written little.
    for name in (*fulls, *gone, *settled, *growing):
        (kept / name).write_text(name)
    for name in (*fulls[:1], *gone, *settled):
        os.utime(kept / name, (0, 0))
    if is_far:
        monkeypatch.setattr(os, "link", refuse)
    capture_backup(kept, frozen)
    assert sorted(path.name for path in frozen.iterdir()) == sorted([fulls[1], *settled, *growing])
    shared = [path.name for path in frozen.iterdir() if path.samefile(kept / path.name)]
    assert sorted(shared) == sorted([fulls[1], *settled])


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        (["failover", "--rto-seconds", "0"], "--rto-seconds must be more than 0"),
        (
            ["dr", "--rpo-seconds", "-1"],
            "--rpo-seconds: the duration '-1' must be finite and not negative",
        ),
        (["backup", "--jobs", "0"], "--jobs must be more than 0"),
        (["dr", "--kept-log", "no/such/folder"], "--kept-log cannot be used: "),
        (["dr", "--kept-log", "."], "has no full backup (full-*.tar)"),
    ],
)
def test_invalid_flags_are_refused_before_any_request(
    flags: list[str],
    said: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    nobody = ["--nodes", "http://127.0.0.1:1", "--retry-seconds", "0.1"]
    assert main(["drill", *flags, *nobody]) == 2
    assert said in capsys.readouterr().err
