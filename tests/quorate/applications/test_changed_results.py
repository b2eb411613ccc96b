"""The plan, the cache and `Results` notice a result type that loses or renumbers something."""

import asyncio
from dataclasses import make_dataclass
from enum import Enum
from typing import Any

import pytest

from quorate import Task
from quorate.application.arguments.sender_shapes import (
    has_lost_field,
    parameter_shapes,
    shapes_text,
)
from quorate.deploys.plan import plan_deploy
from quorate.wire.applications import VERSION_LABEL
from tests.quorate.application_site import Site, UnversionedWorker, site
from tests.quorate.applications.contract_tasks import (
    PartialRefund,
    Refund,
    announce_by_days,
    declare,
    deploy,
)

__all__ = ["site"]  # a fixture

Vote = Enum("Vote", "YES NO")
CHANGES = [
    (PartialRefund, PartialRefund, False),
    (PartialRefund, Refund, True),
    (Refund, PartialRefund, False),
    (Any, Refund, False),
    (None, Refund, False),
    (Vote, Enum("Vote", "OPEN YES NO"), True),
    (Vote, Enum("Vote", "YES NO OPEN"), False),
]


def returning(app: Any, kind: Any) -> Task[Any]:
    def work(days: int = 30) -> Any:
        return PartialRefund(1, 5)

    work.__annotations__["return"] = kind
    return declare(app, work, cache="1h")


async def cached_id(task: Task[Any]) -> Any:
    job = await task.submit(1)
    await asyncio.sleep(2)
    return job.id


@pytest.mark.parametrize(("old", "new", "is_lossy"), CHANGES)
async def test_the_plan_compares_results(site: Site, old: Any, new: Any, is_lossy: bool) -> None:
    await deploy(returning(site.app(), old), "v1")
    plan = await plan_deploy(returning(site.app(), new).app, site.client, release="v2")
    assert [each.id for each in plan.findings] == ["results:work"] * is_lossy


Note, Memo = (make_dataclass(name, [("text", str)]) for name in ("Note", "Memo"))


@pytest.mark.parametrize(
    ("old", "new", "is_lossy"), [*CHANGES, (Refund | Note, Refund | Memo, False)]
)
def test_streamed_items_are_compared(old: Any, new: Any, is_lossy: bool) -> None:
    shapes = (parameter_shapes(shapes_text({"rows": list[each]}), "rows") for each in (old, new))
    assert has_lost_field(*shapes) == is_lossy


async def test_the_cache_works_while_only_its_writer_has_workers(site: Site) -> None:
    old, new = (returning(site.app(), kind) for kind in (PartialRefund, Refund))
    await deploy(old, "v1")
    await site.start(old.app, release="v1")
    await deploy(new, "v2")
    first = await cached_id(old)
    assert await cached_id(old) == first
    await site.start(new.app, release="v2")
    assert await cached_id(new) != first


async def test_a_result_of_0_4_is_reused_until_its_type_changes(site: Site) -> None:
    labels = {VERSION_LABEL: await announce_by_days(site)}
    worker = await site.start(
        returning(site.app(), PartialRefund).app, UnversionedWorker, labels=labels
    )
    same, new = (returning(site.app(), kind) for kind in (PartialRefund, Refund))
    first = await cached_id(same)
    await site.stop(worker)
    await deploy(same, "v2")
    assert await cached_id(same) == first
    await deploy(new, "v3")
    assert await cached_id(new) != first
