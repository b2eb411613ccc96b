"""Tests that the bundled Grafana dashboard queries only metrics that a node exports."""

import json
import re
from pathlib import Path

from quorate import Scheduler, Worker
from quorate.testing import local_node

BOARD = Path(__file__).parents[2] / "config" / "grafana" / "quorate.json"
WORDS = {"by", "le", "or", "unless", "offset", "__rate_interval", "up"}
WITH_BACKUPS = {"backup_failing_seconds", "quorate_newest_backup_age_seconds"}


def asked_for(expression: str) -> set[str]:
    """Returns the metric names in a PromQL expression, without labels, ranges and functions."""
    bare = re.sub(r"(?:by|ignoring) \([^)]*\)|\{[^}]*\}|\[[^]]*\]", "", expression)
    return set(re.findall(r"\b[a-z_]+\b(?!\s*\()", bare)) - WORDS


async def test_every_metric_of_the_board_exists() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop")
        async with Worker(app):
            await (await app.submit("simulate")).result(60)
            text = (await app.client.transport.request("GET", "/metrics")).body.decode()
        await app.close()
    exported = set(re.findall(r"^([a-z_]+)[{ ]", text, re.MULTILINE))
    exported |= set(re.findall(r"^# TYPE (\S+)", text, re.MULTILINE))
    panels = json.loads(BOARD.read_text())["panels"]
    asked = {
        name for panel in panels for each in panel["targets"] for name in asked_for(each["expr"])
    }
    assert len(asked) >= len(panels)
    assert asked <= exported | WITH_BACKUPS
