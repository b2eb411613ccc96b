"""The report of a drill, as Markdown and as JSON."""

import re
from collections.abc import Sequence
from pathlib import Path

import msgspec

from .pass_criteria import Criterion, seconds_text

PASS, FAIL, ABORTED = "PASS", "FAIL", "ABORTED"


class DrillStepResult(msgspec.Struct):
    """The outcome and duration of one step."""

    phase: str
    text: str
    outcome: str  # done, failed, aborted, skipped
    seconds: float
    detail: str = ""


class DrillReport(msgspec.Struct, kw_only=True):
    """The result of a drill. Times are UTC. RTO and RPO are None if they were not measured."""

    drill: str
    id: str
    summary: str
    began: str
    ended: str = ""
    verdict: str = FAIL
    rto_seconds: float | None = None
    rto_of: str = ""
    rpo_jobs: int | None = None
    rpo_seconds: float | None = None
    steps: list[DrillStepResult] = []
    criteria: list[Criterion] = []
    notes: list[str] = []


def verdict(criteria: Sequence[Criterion], steps: Sequence[DrillStepResult]) -> str:
    """Returns PASS only if all steps ran and all criteria passed. An aborted drill whose failback
    failed is FAIL, so that nobody mistakes it for a harmless early stop."""
    has_failure = any(not c.passed for c in criteria) or any(s.outcome == "failed" for s in steps)
    if not has_failure and any(step.outcome == "aborted" for step in steps):
        return ABORTED
    done = all(step.outcome == "done" for step in steps)
    return PASS if done and criteria and all(c.passed for c in criteria) else FAIL


def format_markdown(report: DrillReport) -> str:
    """Formats the report as Markdown."""
    lines = [
        f"# Drill {report.drill}: {report.verdict}",
        "",
        report.summary,
        "",
        f"{report.id}, {report.began} to {report.ended}.",
        "",
        f"* RTO {_measurement_text(report.rto_seconds)}{_in_parentheses(report.rto_of)}",
        f"* RPO {_rpo(report)}",
        *(f"* {note}" for note in report.notes),
        "",
        "| criterion | wanted | found | |",
        "|---|---|---|---|",
    ]
    for c in report.criteria:
        verdict_word = PASS if c.passed else FAIL
        lines.append(f"| {_cell(c.name)} | {_cell(c.wanted)} | {_cell(c.found)} | {verdict_word} |")
    lines += ["", "| phase | step | took | |", "|---|---|---|---|"]
    for step in report.steps:
        outcome = step.outcome + (f": {step.detail}" if step.detail else "")
        took = seconds_text(step.seconds) if step.outcome != "skipped" else ""
        lines.append(f"| {step.phase} | {_cell(step.text)} | {took} | {_cell(outcome)} |")
    return "\n".join(lines) + "\n"


def _cell(text: str) -> str:
    return re.sub(r"\s+", " ", text).replace("|", "\\|")


def _measurement_text(seconds: float | None) -> str:
    return "was not measured" if seconds is None else seconds_text(seconds)


def _in_parentheses(text: str) -> str:
    return f" ({text})" if text else ""


def _rpo(report: DrillReport) -> str:
    if report.rpo_jobs is None:
        return "was not measured"
    age = "" if report.rpo_seconds is None else f", {seconds_text(report.rpo_seconds)} of work"
    return f"{report.rpo_jobs} acknowledged jobs lost{age}"


def write_report(report: DrillReport, folder: Path) -> tuple[Path, Path]:
    """Writes the Markdown and JSON files into `folder`, creating it, and returns their paths.
    Raises OSError."""
    folder.mkdir(parents=True, exist_ok=True)
    day = report.began[:10]
    stem = folder / f"{day}-{report.drill}-{report.id.rpartition('-')[2]}"
    markdown_path, json_path = stem.with_suffix(".md"), stem.with_suffix(".json")
    markdown_path.write_text(format_markdown(report), encoding="utf-8")
    json_path.write_bytes(msgspec.json.format(msgspec.json.encode(report), indent=2) + b"\n")
    return markdown_path, json_path
