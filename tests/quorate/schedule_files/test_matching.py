"""Tests that the active schedules match the crontabs after every random edit and re-import."""

from collections import Counter
from random import Random

from msgspec.structs import replace

from quorate.contrib.importers.crontab import read
from quorate.contrib.importers.import_plan import PlannedSchedule
from quorate.contrib.importers.reimport_matching import REMOVED_NOTE, plan_actions
from quorate.wire.schedules import ScheduleView

COMMANDS = ("dump --all", "dump --new", "clean /tmp", "mail -s x a@b", "report", "/opt/report -v")
TIMES = ("0 1 * * *", "0 2 * * *", "*/5 * * * *", "@daily")
FIELDS = ("name", "schedule", "timezone", "payload")


def imported(stored: dict[str, ScheduleView], lines: list[str], source: str) -> Counter[str]:
    """Applies an import to `stored` as the command would to a cluster, and counts its actions."""
    planned = [
        each for each in read("\n".join(lines), timezone="UTC") if isinstance(each, PlannedSchedule)
    ]
    assert len(planned) == sum(not line.startswith(("#", "PATH")) for line in lines)
    done = plan_actions(planned, source, [*stored.values()])
    assert len({step.id for step in done}) == len(done)
    for step in done:
        if step.does == "pause":
            stored[step.id] = replace(stored[step.id], paused=True, note=f"{REMOVED_NOTE} {source}")
            continue
        assert (step.does == "create") == (step.id not in stored)
        if step.does != "keep":
            said = {name: step.body[name] for name in FIELDS}
            stored[step.id] = ScheduleView(schedule_id=step.id, tags=step.body["tags"], **said)
        elif step.resumes:
            stored[step.id] = replace(stored[step.id], paused=False)
    return Counter(step.does for step in done)


def edited(rng: Random, lines: list[str]) -> list[str]:
    lines = [*lines]
    for _ in range(rng.randint(0, 3)):
        at = rng.randrange(len(lines) + 1)
        match rng.randrange(6):
            case 0 | 1:
                lines.insert(at, f"{rng.choice(TIMES)} {rng.choice(COMMANDS)}")
            case 2 if lines[at:]:
                del lines[at]
            case 3 if lines[at:]:
                lines.insert(rng.randrange(len(lines)), lines.pop(at))
            case 4 if lines[at:]:
                lines[at] = f"{rng.choice(TIMES)} {rng.choice(COMMANDS)}"
            case 5:
                lines.insert(at, rng.choice(["# about it", "PATH=/bin", "PATH=/opt/bin"]))
    return lines


def test_active_schedules_match_the_files() -> None:
    rng = Random(3)
    for _ in range(60):
        stored: dict[str, ScheduleView] = {}
        files: dict[str, list[str]] = {"web1": [], "web2": []}
        for _ in range(12):
            source = rng.choice(["web1", "web2"])
            files[source] = edited(rng, files[source])
            imported(stored, files[source], source)
            again = imported(stored, files[source], source)
            assert again.keys() <= {"keep", "pause"}, files[source]
            expected = Counter(
                (each.body["schedule"], str(each.body["payload"]), f"imported-from:{name}")
                for name, lines in files.items()
                for each in read("\n".join(lines), timezone="UTC")
                if isinstance(each, PlannedSchedule)
            )
            runs = Counter(
                (view.schedule, str(view.payload), next(t for t in view.tags if "-from:" in t))
                for view in stored.values()
                if not view.paused
            )
            assert runs == expected, files
