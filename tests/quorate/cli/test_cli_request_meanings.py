"""Tests that commands send the headers without which a node of release 0.7.0 gives their requests
another meaning."""

import json
from pathlib import Path

import pytest
from canned_node import CannedNode
from cli_runner import typed

KEYS = "keys-per-queue,expired-keys,waits-in-tenant"


@pytest.mark.parametrize(
    ("command", "route", "meaning", "strict"),
    [
        ("submit t --key k", "POST jobs/batch", KEYS, None),
        ("jobs list --name t --unique-key k", "GET jobs", KEYS, None),
        ("access delete red", "DELETE tenants/red", "existing-tenant", None),
        (
            "schedules backfill s 2030-01-01 2030-01-05",
            "POST schedules/s/backfill",
            KEYS,
            "true",
        ),
        ("schedules dates s", "GET schedules/s/dates", None, "true"),
        ("workflows mark 7 a completed", "POST workflows/7/mark", KEYS, "true"),
    ],
)
async def test_a_command_states_the_meaning(
    canned: CannedNode,
    capsys: pytest.CaptureFixture[str],
    command: str,
    route: str,
    meaning: str | None,
    strict: str | None,
) -> None:
    await typed(capsys, canned.url, *command.split())
    (request,) = canned.to(route)
    assert request.headers.get("X-Quorate-Meaning") == meaning
    assert request.headers.get("X-Quorate-Strict") == strict


@pytest.mark.parametrize("rule", [None, "implicit"])
async def test_a_schedule_from_a_file_states_its_failure_rule(
    canned: CannedNode, capsys: pytest.CaptureFixture[str], tmp_path: Path, rule: str | None
) -> None:
    steps = [
        {"id": "a", "name": "t"},
        {"id": "b", "name": "t", "after": [{"step": "a", "on": "failure"}]},
    ]
    workflow = {"name": "w", "steps": steps, **({"failure_rule": rule} if rule else {})}
    file = tmp_path / "night.json"
    file.write_text(json.dumps({"id": "night", "schedule": "@daily", "workflow": workflow}))
    await typed(capsys, canned.url, "schedules", "apply", "--file", str(file))
    (body,) = canned.bodies("PUT schedules/night")
    assert body["workflow"]["failure_rule"] == (rule or "declared")
