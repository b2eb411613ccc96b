"""Tests event rules whose event name is longer than any event's name."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

from quorate import Scheduler, ValidationError
from quorate.clients import strict_mode
from quorate.testing import local_node
from quorate.wire.triggered_jobs import StartedRequest


@pytest.mark.parametrize("strict", [False, True])
async def test_a_rule_that_no_event_can_match_is_stored_unless_strict(
    strict: bool, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(strict_mode, "_warned", set())
    async with local_node() as url:
        app, job = Scheduler(url, strict=strict), StartedRequest(name="t")
        await app.client.rules.set("longest", "n" * 128 + "*", job)
        for _ in range(2):
            with pytest.raises(ValidationError, match="at most 128") if strict else nullcontext():
                await app.client.rules.set("too-long", "n" * 129, job)
        assert len(await app.client.rules.list()) == (1 if strict else 2)
        await app.close()
    assert caplog.text.count("at most 128") == (not strict)
