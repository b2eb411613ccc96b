"""Reads the TOML or JSON file of `schedules apply`.

The file is validated as a whole. A key that would be ignored, or a misspelt table name, is rejected
before anything is applied.
"""

from typing import Any

from ...clients.durations import to_rfc3339, to_seconds
from ..options import UsageError
from ..toml_json_yaml_reader import read_document

SEVERAL = "schedules"
DATA = ("payload", "parameters", "each")  # These fields hold the user's own values.
MOMENTS = ("start_at", "end_at", "anchor", "at")
# Read-only fields that `schedules list` and `show` print with the definition.
READ_ONLY_FIELDS = frozenset({
    "schedule_id", "job_id", "status", "ended_reason", "explanation", "version", "next_run",
    "next_nominal", "last_run", "last_job_id", "run_count", "skipped_count", "running",
    "running_jobs", "buffered", "recent", "created_at", "created_by", "starts", "late_dates",
    "warnings",
})  # fmt: skip


def read_schedules(path: str) -> list[dict[str, Any]]:
    """Returns the schedules in a file, which holds either one schedule or several under the key
    `schedules`. Raises UsageError if the file is invalid."""
    content = read_document(path)
    if isinstance(content, dict) and content:
        content = _schedules_in_table(path, content)
    if not isinstance(content, list) or not all(isinstance(each, dict) for each in content):
        raise UsageError(f"{path} holds no schedules: write one, or several under `{SEVERAL}`")
    try:
        return [_to_api_format(_definition(each)) for each in content]
    except ValueError as error:
        raise UsageError(f"the schedules in {path} are invalid: {error}") from error


def read_workflow(path: str) -> dict[str, Any]:
    """Returns the workflow in a JSON, TOML or YAML file. Raises UsageError."""
    content = read_document(path, has_yaml=True)
    if not isinstance(content, dict) or "steps" not in content:
        raise UsageError(f"{path} holds no workflow: write its `name` and its `steps`")
    return content


def _definition(entry: dict[str, Any]) -> dict[str, Any]:
    """Converts a line of `schedules list --json` to a definition. Other input is returned as is."""
    if "schedule_id" not in entry:
        return entry
    fields = {
        name: value
        for name, value in entry.items()
        if name not in READ_ONLY_FIELDS and value is not None
    }
    return {"id": entry["schedule_id"], **fields}


def _to_api_format(value: Any, name: str = "") -> Any:
    """Converts durations, times and windows from any format that the flags accept to the API's
    format. Payloads stay unchanged. Raises ValueError."""
    items = value if isinstance(value, list) else [value]
    if name in ("windows", "blackouts") and all(isinstance(each, str) for each in items):
        from ...clients.schedule_options import time_range_fields

        return time_range_fields(value)
    if isinstance(value, dict):
        return {
            key: part if key in DATA else _to_api_format(part, key) for key, part in value.items()
        }
    if isinstance(value, list):
        return [_to_api_format(part, name) for part in value]
    if isinstance(value, str) and name.endswith("_seconds"):
        return to_seconds(value)
    if isinstance(value, str) and name in MOMENTS:
        return to_rfc3339(value)
    return value


def _schedules_in_table(path: str, content: dict[str, Any]) -> Any:
    nested = [name for name, value in content.items() if _is_tables(value)]
    if SEVERAL not in content:
        if misspelt := [name for name in nested if name.lower() in ("schedule", SEVERAL)]:
            raise UsageError(
                f"{path}: `{misspelt[0]}` is not a recognised list of schedules: name it "
                f"`{SEVERAL}`"
            )
        return [content]
    if other_keys := [name for name in content if name != SEVERAL]:
        raise UsageError(
            f"{path}: `{other_keys[0]}` is outside `{SEVERAL}` and would be ignored: "
            + (f"name it `{SEVERAL}`" if other_keys[0] in nested else "write it into each schedule")
        )
    return content[SEVERAL]


def _is_tables(value: Any) -> bool:
    """Returns whether the value is a TOML table or an array of tables."""
    return isinstance(value, dict) or (
        isinstance(value, list) and bool(value) and all(isinstance(each, dict) for each in value)
    )
