"""Generates the section on a job's lifecycle in docs/use/jobs.md from the transition table.

PYTHONPATH=. python tests/machine/lifecycle_page.py
"""

from pathlib import Path

from cluster.machine.stored.jobs.lifecycle import LIFECYCLE, REASON, STATUS

PAGE = Path(__file__).parents[2] / "docs" / "use" / "jobs.md"
HEADING = "## The life of a job\n"  # The last section. Everything after it is generated.

# Explains each state. A state whose name says everything has "", and gets no row in the table.
MEANING = {
    "scheduled": "The job is not due yet, or it waits for other jobs (reason `dependencies`).",
    "ready": "The job is due and waits for a worker.",
    "retrying": "The job waits for a retry, or its durable function waits (reason `waiting`).",
    "running": "",
    "completed": "",
    "failed": "The job is a dead letter until you retry or purge it.",
    "cancelled": "",
    "skipped": "One of the job's dependencies did not complete.",
}


def section() -> str:
    return "\n".join(["", *_diagram(), *_states()]) + "\n"


def _diagram() -> list[str]:
    """Draws the transitions between statuses. The table below it explains the pending states."""
    merged: dict[tuple[str, str], dict[str, None]] = {}
    for (state, event), after in LIFECYCLE.items():
        if STATUS[state] != STATUS[after]:
            told = event.removesuffix("_later")
            merged.setdefault((STATUS[state], STATUS[after]), {})[told] = None
    lines = ["```mermaid", "stateDiagram-v2", "    [*] --> pending: submit"]
    lines += [f"    {a} --> {b}: {', '.join(events)}" for (a, b), events in merged.items()]
    return [*lines, "```", ""]


def _states() -> list[str]:
    """Explains the states. A job's status is its state, except for the pending states."""
    waiting = [f"`{name}`" for name in REASON.values()]
    lines = [
        f"The `status` of a job that is {', '.join(waiting[:-1])} or {waiting[-1]} is `pending`; "
        "its `reason` field tells these states apart.",
        "",
        "| state | meaning |",
        "|---|---|",
    ]
    return [*lines, *(f"| {name} | {text} |" for name, text in MEANING.items() if text)]


def main() -> None:
    before = PAGE.read_text(encoding="utf-8").partition(HEADING)[0]
    PAGE.write_text(before + HEADING + section(), encoding="utf-8")


if __name__ == "__main__":
    main()
