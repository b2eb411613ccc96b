"""The plan warns if the events or arguments of the current code would be lost without an error."""

from typing import Any

import pytest

from quorate import Scheduler
from quorate.deploys.deploying import deploy
from quorate.deploys.plan import plan_deploy
from tests.quorate.application_site import Site, site
from tests.quorate.applications.contract_tasks import declare

__all__ = ["site"]  # a fixture


async def findings(site: Site, old: Scheduler, new: Scheduler) -> list[str]:
    await deploy(old, site.client, release="v1")
    return [each.id for each in (await plan_deploy(new, site.client, release="v2")).findings]


@pytest.mark.parametrize(
    ("old", "new", "is_lost"),
    [
        ({"book": "order.paid"}, {"book": "order:paid"}, True),
        ({"book": "order:*"}, {"book": "order:paid"}, True),
        ({"book": "order:*"}, {"book": "order:paid:*"}, True),
        ({"book": "paid"}, {"audit": "settled"}, True),
        ({"book": "paid"}, {}, True),
        ({"book": "paid", "audit": "paid"}, {"book": "settled", "audit": "paid"}, True),
        ({"book": "order:paid"}, {"book": "order:*"}, False),
        ({"book": "paid"}, {"audit": "paid"}, False),
    ],
)
async def test_events_that_would_start_no_job(
    site: Site, old: dict[str, str], new: dict[str, str], is_lost: bool
) -> None:
    def code(events: dict[str, str]) -> Scheduler:
        app = site.app()
        for name in ("book", "audit"):

            @app.task(name)
            async def task(event: str, body: Any) -> None: ...

            if name in events:
                app.on(events[name], id=name)(task)
        return app

    assert await findings(site, code(old), code(new)) == ["events:book"] * is_lost


async def test_extra_keywords_do_not_hide_a_renamed_parameter(site: Site) -> None:
    def old(order: int, dry_run: bool = False, **kwargs: Any) -> None: ...
    def renamed(order: int, preview: bool = False, **kwargs: Any) -> None: ...
    def removed(order: int, **kwargs: Any) -> None: ...

    current = declare(site.app(), old).app
    assert await findings(site, current, declare(site.app(), renamed).app) == ["callers:work"]
    assert not await findings(site, current, declare(site.app(), removed).app)
