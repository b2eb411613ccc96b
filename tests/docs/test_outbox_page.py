"""The outbox guide's recipe waits for a job that the relay has not submitted yet."""

import asyncio
import re
from typing import Any

import pytest

from quorate import Scheduler
from quorate.testing import eager
from tests.docs.page_examples import ROOT


async def test_the_next_request_finds_the_job() -> None:
    app = Scheduler(name="shop")

    @app.task(name="confirm")
    async def confirm(order: int) -> int:
        return order

    page = (ROOT / "docs/use/outbox.md").read_text(encoding="utf-8")
    (recipe,) = re.findall(r"(?s)## Find the job\n.*?```python\n(.*?)```", page)
    names: dict[str, Any] = {"app": app}
    exec(recipe, names)
    with eager(app):
        finding = asyncio.create_task(names["find_job"](7))
        await asyncio.sleep(1)
        await confirm.submit(7, key="order-7")
        assert await (await finding).result() == 7
        with pytest.raises(TimeoutError):
            await names["find_job"](8)
