"""Tests that an overlong or invalid name in a URL causes no server error on any route.

The cases come from the route table, so new routes are covered automatically.
"""

import pytest
from api_fakes import Api
from route_bodies import BODIES

from cluster.api.http.route_table import TABLE

NAMES = {"name", "key", "value", "schedule_id", "key_id", "secret", "ending", "tag"}
NUMBERS = {"job_id": "1", "worker_id": "w1", "workflow_id": "1", "backfill_id": "1", "file": "x",
           "undo_id": "1"}  # fmt: skip


@pytest.mark.parametrize("text", ["x" * 129, "x" * 201, "ü" * 201, "%00"])
async def test_an_invalid_name_causes_no_server_error(api: Api, text: str) -> None:
    answers = {}
    for row in TABLE:
        if any(f"{{{name}}}" in row.path for name in NAMES) and not row.upgrade:
            path = row.path.format(**NUMBERS, **dict.fromkeys(NAMES, text))
            query = "?owner=o" if row.path == "/v1/locks/{name}" and row.method == "DELETE" else ""
            route = f"{row.method} {row.path}"
            answer = await api(row.method, path + query, BODIES.get(route))
            answers[route] = answer.status
    assert len(answers) > 40
    assert not {route: status for route, status in answers.items() if status >= 500}
