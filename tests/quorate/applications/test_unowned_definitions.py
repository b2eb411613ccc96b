"""The plan names the schedules and rules that an application would leave without an owner."""

from quorate.deploys.plan import plan_deploy
from quorate.wire.applications import DECLARED
from tests.quorate.application_site import Site, site

__all__ = ["site"]  # a fixture

TAGS = [f"{DECLARED}shop:app"]  # An application without a name gave this tag to its schedules.


async def store_schedule(site: Site, schedule_id: str, task: str, **fields: object) -> None:
    body = {"name": task, "every_seconds": 3600, **fields}
    await site.client.transport.json("PUT", f"/v1/schedules/{schedule_id}", body)


async def store_rule(site: Site, name: str, task: str, **fields: object) -> None:
    body = {"event": "paid", "job": {"name": task, **fields}}
    await site.client.transport.json("PUT", f"/v1/rules/{name}", body)


async def unowned(site: Site) -> tuple[list[str], str]:
    """Returns the ids of the plan's findings, and the definitions that its note names."""
    plan = await plan_deploy(site.ticking("v1"), site.client)
    notes = [each.partition("without an owner: ")[2].partition(". If")[0] for each in plan.notes]
    return [each.id for each in plan.findings if each.stops_deploy], "".join(notes)


async def test_the_first_plan_names_what_has_left_the_code(site: Site) -> None:
    await store_schedule(site, "cleanup", "cleanup", tags=TAGS)  # The code adopts this one.
    await store_schedule(site, "twice", "cleanup", tags=TAGS)
    await store_schedule(site, "digest", "removed_task", tags=TAGS)
    await store_schedule(site, "by-hand", "cleanup")
    await store_rule(site, "thank", "removed_task")
    findings, named = await unowned(site)
    assert sorted(findings) == ["unowned:digest", "unowned:twice"]
    assert named == "schedule by-hand, rule thank"


async def test_the_work_of_other_services_is_not_named(site: Site) -> None:
    site.task(bank := site.app("bank"), "settle", "bank")
    await site.start(bank)
    await store_schedule(site, "settle", "settle")
    await store_schedule(site, "report", "report", queue="reports", tags=TAGS)
    await store_rule(site, "report", "report", queue="reports")
    assert await unowned(site) == ([], "")


async def test_a_later_plan_only_notes_the_schedules_that_code_has_declared(site: Site) -> None:
    await store_schedule(site, "digest", "cleanup", tags=TAGS)
    await store_schedule(site, "by-hand", "cleanup")
    await store_rule(site, "thank", "cleanup")
    await site.start(site.ticking("v1"))
    assert await unowned(site) == ([], "schedule digest")
