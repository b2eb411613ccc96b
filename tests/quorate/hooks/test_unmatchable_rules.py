"""Tests event rules whose event name is longer than any event's name."""

import pytest

from quorate import Client, ValidationError
from quorate.testing import local_node
from quorate.wire.triggered_jobs import StartedRequest


async def test_a_rule_that_no_event_can_match_is_refused() -> None:
    async with local_node() as url, Client(url) as client:
        job = StartedRequest(name="t")
        await client.rules.set("longest", "n" * 128 + "*", job)
        with pytest.raises(ValidationError, match="at most 128"):
            await client.rules.set("too-long", "n" * 129, job)
        assert len(await client.rules.list()) == 1
