"""Prints the tests that `make room ROOM=locks` runs: `python -m tests.lanes.rooms locks`."""

import os
import sys
import textwrap
from pathlib import Path

TESTS = Path(__file__).parents[1]
LAYERS_WITH_SUBJECTS = ("machine", "services")
BROWSER_TEST = "api/dashboard/test_{}_in_browser.py"
# The browser tests share one folder, because they share their helpers. These are their subjects.
SUBJECTS_IN_BROWSER = {
    "alerts": ("alerts",),
    "applications": ("applications",),
    "bad_deploy": ("dead_letters",),
    "budgets": ("limits",),
    "bulk_actions": ("bulk", "dead_letters", "undo"),
    "celery": ("broker",),
    "checkins": ("schedules",),
    "every_action": ("access", "jobs"),
    "exact_edits": ("limits", "templates"),
    "figures": ("queues", "workflows"),
    "form_checks": ("applications", "templates"),
    "forms": ("alerts", "jobs", "schedules"),
    "key": ("access",),
    "late_dates": ("schedules",),
    "log": ("streams",),
    "long_lists": ("alerts", "workers"),
    "mailbox": ("mailboxes",),
    "missing_dates": ("schedules",),
    "needs_a_person": ("problems",),
    "notes": ("jobs",),
    "page": ("dead_letters", "nodes"),
    "pipeline": ("schedules", "workflows"),
    "questions": ("durable",),
    "repairs": ("repairs",),
    "search": ("history",),
    "session": ("access", "tenants"),
    "stale_views": ("bulk", "schedules"),
    "steps": ("durable",),
    "templates": ("templates",),
    "true_states": ("queues", "workers"),
    "work": ("jobs", "workers", "workflows"),
}


def folders_with_tests(root: Path) -> set[Path]:
    """Returns the folders that have a test file at any depth, relative to `root`."""
    files = (file.relative_to(root) for file in root.rglob("test_*.py"))
    ours = (file for file in files if "node_modules" not in file.parts)
    return {folder for file in ours for folder in file.parents[:-1]}


def folders_of(subject: str, root: Path) -> list[Path]:
    """Returns the folders with exactly this name. Raises `ValueError` if there is none."""
    folders = folders_with_tests(root)
    if found := sorted(root / each for each in folders if each.name == subject):
        return found
    subjects = sorted({each.name for each in folders if str(each.parent) in LAYERS_WITH_SUBJECTS})
    problem = f"No folder of tests is named {subject!r}." if subject else "ROOM is missing."
    raise ValueError(
        f"{problem} Run `make room ROOM=locks` with one of these subjects, or with the name of "
        f"another folder in tests/: {', '.join(subjects)}."
    )


def browser_tests_of(subject: str) -> list[Path]:
    names = [name for name, subjects in SUBJECTS_IN_BROWSER.items() if subject in subjects]
    return [TESTS / BROWSER_TEST.format(name) for name in names]


def main() -> None:
    subject = " ".join(sys.argv[1:])
    try:
        folders = folders_of(subject, TESTS)
    except ValueError as error:
        sys.exit(textwrap.fill(str(error), 100))
    print(*map(os.path.relpath, [*folders, *browser_tests_of(subject)]))


if __name__ == "__main__":
    main()
