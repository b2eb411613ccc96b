"""An incident as a file: it shows the trouble, and nothing that is nobody's business."""

import json
from pathlib import Path

import pytest
from incident_files import content
from past_rig import START_MS, keep, limited, signed, submitted

from cluster.insight.replay.__main__ import main
from cluster.insight.replay.anonymize_log import Pseudonymizer
from cluster.machine.commands import JobGroup, SubmitJobs
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.queues.commands import SetControl
from quorate.cli import main as quorate
from quorate.testing import check_incident

pytestmark = pytest.mark.usefixtures("forked")

SECRET = b'{"to":"Grace.Hopper","n":1947}'
STORY = [
    (0, limited("bob", 50)),
    (10, SubmitJobs([JobGroup(JobSpec("send", "mail"), [SECRET] * 20)])),
    (60, SubmitJobs([JobGroup(JobSpec("send", "mail"), [SECRET], unique_keys=["hopper-1"])])),
    (70, signed("ann", SetControl("queue", "mail", True, "for Grace"))),
    (80, SubmitJobs([JobGroup(JobSpec("send", "mail"), [SECRET], unique_keys=["hopper-1"])])),
    (400, submitted(1)),
]
RANGE = ("--from", "2025-12-01T14:01:00Z", "--to", "2025-12-01T14:10:00Z")


def exported(folder: Path, until: str, *more: str) -> Path:
    keep(folder / "log", STORY)
    file = folder / "mail.incident"
    flags = ["--until", until, "--into", str(file), *RANGE, *more]
    assert main(["export", *flags, str(folder / "log")]) == 0
    return file


@pytest.mark.real
def test_it_shows_the_trouble_without_what_is_secret(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = exported(tmp_path, "oldest(mail) > 5m")
    assert json.loads(capsys.readouterr().out)["shows_it"]
    assert main(["run", str(file)]) == 1
    told = json.loads(capsys.readouterr().out)
    assert told["at"] == "2025-12-01T14:05:10.000Z"
    assert "paused queue mail" in told["before"][0]["what"]
    for word in (b"Grace", b"opper", b"1947", b"ann", b"bob"):
        assert word not in content(file), word
    with pytest.raises(AssertionError, match=r"(?s)still occurs.*replay of a recording") as failed:
        check_incident(file)
    assert "14:05:10Z  oldest(mail) > 5m, from log entry" in str(failed.value)
    assert ": paused queue mail" in str(failed.value)


@pytest.mark.real
def test_two_times_are_enough(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The trouble is found, and not in a queue that nobody has served for long."""
    old = SubmitJobs([JobGroup(JobSpec("send", "forgotten"), [b"1"])])
    keep(tmp_path / "log", [(0, old), (70, []), (100, submitted(5)), (400, [])])
    monkeypatch.chdir(tmp_path)
    assert quorate(["incident", "export", *RANGE, "--data", "log"]) == 0
    told = json.loads(capfd.readouterr().out)
    assert (told["until"], told["shows_it"]) == ("oldest(mail) > 150s", True)
    assert main(["run", told["to_file"]]) == 1
    assert quorate(["incident", "export", told["to_file"], *RANGE, "--data", "log"]) == 2
    assert "exists: give another name" in capfd.readouterr().err


def test_dead_letters_are_a_trouble_too_and_calm_is_none(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    expiring = SubmitJobs(
        [JobGroup(JobSpec("send", "mail"), [b"1"] * 8, deadline_ms=START_MS + 101_000)]
    )
    for name, command, code in (("failing", expiring, 0), ("calm", [], 2)):
        keep(tmp_path / name, [(70, []), (100, command), (102, []), (400, [])])
        flags = ["--into", str(tmp_path / "file"), *RANGE]
        assert main(["export", *flags, str(tmp_path / name)]) == code
    out, err = capsys.readouterr()
    assert json.loads(out)["until"] == "failed(send) > 4"
    assert "--until" in err


def test_all_stays_as_it_is_where_that_is_asked_for(tmp_path: Path) -> None:
    assert SECRET in content(exported(tmp_path, "paused(mail)", "--open"))


@pytest.mark.real
def test_a_trouble_that_is_not_there_passes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = exported(tmp_path, "paused(other)")
    assert not json.loads(capsys.readouterr().out)["shows_it"]
    assert main(["run", str(file)]) == 0
    check_incident(file)


@pytest.mark.real
def test_what_is_no_incident_is_told(tmp_path: Path) -> None:
    (tmp_path / "x").write_bytes(b"x")
    with pytest.raises(ValueError, match=r"is not a log recording .*, or is damaged"):
        check_incident(tmp_path / "x")


def test_masks_keep_lengths_equality_and_json() -> None:
    masks = Pseudonymizer()
    value = b'{"a b":[1,"x\\n",-12.5,true],"c":"\xc3\xa9"}'
    first = masks.data(value)
    assert len(first) == len(value) and first != value
    assert json.loads(first)
    one, two, again = (masks.text(each) for each in ("ann", "bob", "ann"))
    assert one == again != two and len(one) == 3
    letters = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"
    assert len({masks.text(each) for each in letters}) == len(letters)
    for digits in (1, 2, 3):
        numbers = {f"{n:0{digits}}" for n in range(10**digits)}
        assert {masks.text(each) for each in numbers} == numbers


def test_jobs_still_belong_to_their_template() -> None:
    masks = Pseudonymizer()
    name = masks.text("report")
    assert name != "report" and masks.text("template:report@3") == f"template:{name}@3"
