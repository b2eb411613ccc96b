"""Runs `quorate drill` in the test's process, so that its nodes and workers can be forks."""

import asyncio
import json
from contextlib import redirect_stdout
from io import StringIO
from typing import Any
from unittest.mock import patch

from quorate.cli import main


async def passed_drill(*arguments: str) -> dict[str, Any]:
    """Runs a drill that must pass, and returns its report."""
    with (
        patch.object(asyncio.SelectorEventLoop, "add_signal_handler"),  # It fails in a thread.
        redirect_stdout(StringIO()) as printed,
    ):
        code = await asyncio.to_thread(main, ["drill", *arguments])
    assert code == 0, printed.getvalue()
    report: dict[str, Any] = json.loads(printed.getvalue())
    assert (report["verdict"], report["rpo_jobs"]) == ("PASS", 0)
    return report
