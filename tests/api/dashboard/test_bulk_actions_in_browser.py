"""A bulk action covers exactly the counted and ticked jobs, and an edit changes only its paths.

All tests share one node, and each has its own queue."""

import json
import re
from collections.abc import Callable
from typing import Any

import pytest
from browser import IN_SHARED_BROWSER, expect
from dashboard_desk import Desk

from quorate import Context, NonRetryable, Worker

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]

Edit = Callable[[dict[str, Any]], object]
OVERWRITE = "Apply the edit to these jobs too"


def order(number: int) -> dict[str, Any]:
    item = {"sku": f"SKU-{number}", "qty": 10 + number, "currency": "EURO"}
    return {"id": 2**62 + number, "amont": 100 + number, "items": [item], "a/b": ["old", number]}


async def open_group(desk: Desk, payloads: list[Any], key: str = "") -> list[str]:
    job_ids = await desk.failed_jobs(payloads)
    (group,) = await desk.items(f"dlq/groups?queue={desk.name}")
    await desk.at.open(f"#failures?group={group['group']}", key)
    await desk.at.click(f"Fix and replay {len(payloads)} jobs")
    await desk.at.page.get_by_role("heading", name=f"Replay {len(payloads)} jobs").wait_for()
    return job_ids


async def edit_example(desk: Desk, edit: Edit) -> None:
    area = desk.at.page.locator("dialog textarea")
    payload = json.loads(await area.input_value())
    edit(payload)
    await area.fill(json.dumps(payload))


async def payloads_of(desk: Desk, job_ids: list[str]) -> list[Any]:
    return [(await desk.get(f"jobs/{job_id}"))["payload"] for job_id in job_ids]


async def counts_of(desk: Desk) -> tuple[int, int]:
    counts = await desk.get(f"jobs/count?queue={desk.name}")
    return counts["pending"], counts["failed"]


def correct(payload: dict[str, Any]) -> None:
    payload["items"][0]["currency"] = "EUR"
    payload["amount"] = payload.pop("amont")
    payload["note"] = None
    del payload["a/b"][0]


def clear(payload: dict[str, Any]) -> None:
    payload["items"][0]["currency"] = None
    payload["a/b"].append("new")


@pytest.mark.parametrize("edit", [correct, clear])
async def test_each_job_of_a_group_keeps_its_own_data(desk: Desk, edit: Edit) -> None:
    orders = [order(number) for number in range(6)]
    job_ids = await open_group(desk, orders)
    await edit_example(desk, edit)
    await expect(desk.at.page.get_by_label("Other jobs")).to_contain_text("SKU-0")
    await desk.at.click("Replay 6 jobs")
    await desk.at.closes_dialog()
    for each in orders:
        edit(each)
    assert await payloads_of(desk, job_ids) == orders


@pytest.mark.parametrize("value", [0, 7])
async def test_a_new_value_may_equal_many_others(desk: Desk, value: int) -> None:
    payloads = [{"retries": 5, "rows": [value] * 1001, "id": f"n{number}"} for number in range(2)]
    job_ids = await open_group(desk, payloads)
    await edit_example(desk, lambda job: job.update(retries=value))
    await desk.at.click("Replay 2 jobs")
    await desk.at.closes_dialog()
    assert await payloads_of(desk, job_ids) == [each | {"retries": value} for each in payloads]


CONVERSION = "may be a conversion"
AMBIGUOUS: list[tuple[Edit, str]] = [
    (lambda job: job.update(amont=str(job["amont"])), CONVERSION),
    (lambda job: job.update(cents=100 * job.pop("amont")), CONVERSION),
    (lambda job: job.update(price={"net": job.pop("amont")}), CONVERSION),
    (lambda job: job["items"][0].update(qty=job.pop("amont") + 1), CONVERSION),
    (lambda job: job.update(lines=[{**job.pop("items")[0], "qty": 1}]), CONVERSION),
    (lambda job: job.update(archive=job["amont"], amont=77), CONVERSION),
    (lambda job: job.update(id=job["amont"], amont=job["id"]), "have changed places"),
    (lambda job: job["a/b"].reverse(), "have changed places"),
    (lambda job: job.update(items=[{"sku": "A"}, {"sku": "B"}]), "unclear which items"),
    (lambda job: job.update(net=job["amont"], gross=job.pop("amont")), "unclear which field"),
]


async def test_an_edit_without_one_meaning_for_all_jobs_is_not_sent(desk: Desk) -> None:
    await open_group(desk, [order(number) for number in range(3)])
    area = desk.at.page.locator("dialog textarea")
    example = await area.input_value()
    for edit, reason in AMBIGUOUS:
        await area.fill(example)
        await desk.at.sees("Edit a field.")
        await edit_example(desk, edit)
        await desk.at.sees(reason)
        await expect(desk.at.page.locator("dialog [type=submit]")).to_be_disabled()
        await expect(desk.at.page.get_by_label(OVERWRITE)).to_have_count(0)
    assert await counts_of(desk) == (0, 3)


@pytest.mark.parametrize(
    ("own", "edit", "warning"),
    [
        ({"cur": "JPY"}, lambda job: job.update(cur="EUR"), "1 job would lose its own cur"),
        ({"user": "ann"}, lambda job: job.update(user="eve"), "1 job would lose its own user"),
        ({"user": "ann"}, lambda job: job.pop("user"), "1 job would lose its own user"),
        ({"user": "ann"}, lambda job: job.update(owner=["bob"]), "user differs in 1 job"),
    ],
    ids=["add", "replace", "remove", "copy"],
)
async def test_a_job_that_differs_is_shown_first_and_needs_a_tick(
    desk: Desk, own: dict[str, str], edit: Edit, warning: str
) -> None:
    page = desk.at.page
    payloads: list[Any] = [{"number": number, "user": "bob"} for number in range(12)]
    payloads[6].update(own)
    job_ids = await open_group(desk, payloads)
    await edit_example(desk, edit)
    await desk.at.sees(warning)
    first = page.get_by_label("Other jobs").locator("li").first
    await expect(first).to_contain_text(f"Job {job_ids[6]}")
    await expect(page.locator("dialog [type=submit]")).to_be_disabled()
    await page.get_by_label(OVERWRITE).check()
    await desk.at.click("Replay 12 jobs")
    await desk.at.closes_dialog()
    for each in payloads:
        edit(each)
    assert await payloads_of(desk, job_ids) == payloads


async def test_a_tick_does_not_cover_a_later_edit(desk: Desk) -> None:
    await open_group(desk, [order(number) for number in range(3)])
    await edit_example(desk, lambda job: job.update(amont=77))
    await desk.at.page.get_by_label(OVERWRITE).check()
    await edit_example(desk, lambda job: job.update(id=78))
    await desk.at.sees("2 jobs would lose their own id")
    await expect(desk.at.page.locator("dialog [type=submit]")).to_be_disabled()


async def test_an_equal_flag_is_a_rename_only_if_the_user_says_so(desk: Desk) -> None:
    job_ids = await open_group(desk, [{"dry": False}, {"dry": True}])
    await edit_example(desk, lambda job: job.update(notify=job.pop("dry")))
    await desk.at.sees(CONVERSION)
    await expect(desk.at.page.locator("dialog [type=submit]")).to_be_disabled()
    await desk.at.page.get_by_label("dry is renamed to notify").check()
    await desk.at.click("Replay 2 jobs")
    await desk.at.closes_dialog()
    assert await payloads_of(desk, job_ids) == [{"notify": False}, {"notify": True}]


async def test_other_repairs_of_functions_are_named_once_and_without_commands(desk: Desk) -> None:
    app = desk.application()

    @app.task(queue=desk.name, max_retries=0)
    async def pay(ctx: Context, card: str, cents: int) -> None:
        await ctx.run("reserve", int)
        raise NonRetryable(f"{card} is unknown")

    async with Worker(app):
        job_ids = [(await pay.submit(card="vsa", cents=5)).id for _ in range(6)]
        await desk.eventually(f"jobs/count?queue={desk.name}", lambda n: n["failed"] == 6)
    await app.close()
    patch = [{"op": "replace", "path": "/card", "value": "visa"}]
    body = {"ids": job_ids, "payload_patch": patch, "dry_run": True}
    (other,) = (await desk.send("POST", "dlq/replay", body))["preview"]["alternatives"]
    assert other["command"] == 'POST /v1/dlq/replay with {"keep_steps":true}'
    (group,) = await desk.items(f"dlq/groups?queue={desk.name}")
    await desk.at.open(f"#failures?group={group['group']}")
    await desk.at.click("Fix and replay 6 jobs")
    await edit_example(desk, lambda job: job.update(card="visa"))
    offer = desk.at.page.locator("dialog p", has_text="keeps the completed steps")
    await expect(offer).to_have_text(re.compile("^Keep the completed steps: "))
    await expect(desk.at.page.locator("dialog [type=submit]")).to_be_in_viewport()


async def test_a_key_that_sees_no_payloads_replays_without_an_edit(desk: Desk) -> None:
    operator = await desk.client.access.create(desk.name, "operator")
    job_ids = await open_group(desk, [order(1), order(2)], operator.key)
    await desk.at.sees("The payloads stay as they are")
    assert await desk.at.page.locator("dialog textarea").count() == 0
    await desk.at.click("Replay 2 jobs")
    await desk.at.closes_dialog()
    assert await counts_of(desk) == (2, 0)
    assert await payloads_of(desk, job_ids) == [order(1), order(2)]


@pytest.mark.parametrize("verb", ["Cancel", "Replay", "Purge"])
async def test_an_unticked_job_and_a_later_one_are_spared(desk: Desk, verb: str) -> None:
    at = desk.at
    status = "pending" if verb == "Cancel" else "failed"
    add_jobs = desk.waiting_jobs if verb == "Cancel" else desk.failed_jobs
    unticked = (await add_jobs([*range(53)]))[-1]
    await at.open(f"#jobs?status={status}&filter=queue:{desk.name}")
    await at.page.get_by_label("Select all on this page").check()
    await at.click("Select all 53 that match")
    await at.page.get_by_label(f"Select job {unticked}", exact=True).uncheck()
    await at.click(f"{verb} 52")
    await at.page.get_by_role("heading", name=f"{verb} 52 jobs").wait_for()
    if verb == "Cancel":
        await at.sees(f"cancels the pending jobs that match queue:{desk.name}, except 1 unticked")
        await expect(at.page.locator("dialog")).not_to_contain_text("Running jobs")
    later = await add_jobs([53, 54])
    await at.click(f"{verb} 52 jobs")
    await at.closes_dialog()
    listing = "jobs?status=pending&" if verb == "Cancel" else "dlq?"
    left = await desk.items(f"{listing}queue={desk.name}")
    assert {job["id"] for job in left} == {unticked, *later}


async def test_the_purge_of_a_queue_cancels_what_it_counted(desk: Desk) -> None:
    await desk.waiting_jobs([1, 2, 3])
    await desk.at.open("#queues")
    await desk.at.page.locator("tr", has_text=desk.name).get_by_text("Purge…").click()
    await desk.at.sees("Cancel 3 jobs?")
    await desk.waiting_jobs([*range(40)])
    await desk.at.click("Cancel 3 jobs")
    await desk.at.sees("Cancelled 3 jobs.")
    assert await counts_of(desk) == (40, 0)


async def test_a_replay_lists_the_jobs_that_the_cluster_refused(desk: Desk) -> None:
    key = {"unique_key": desk.name, "unique_ttl_seconds": 0}
    (refused,) = await desk.failed_jobs([0], **key)
    await desk.failed_jobs([1, 2])
    await desk.waiting_jobs([0], **key)
    await desk.at.open(f"#jobs?status=failed&filter=queue:{desk.name}")
    await desk.at.page.get_by_label("Select all on this page").check()
    await desk.at.click("Replay 3")
    await desk.at.click("Replay 3 jobs")
    await desk.at.sees("Replayed 2 of 3 jobs.")
    await expect(desk.at.page.locator("dialog li")).to_contain_text([f"Job {refused}:"])
    assert await counts_of(desk) == (3, 1)


async def test_a_cancellation_says_beforehand_what_cannot_be_undone(desk: Desk) -> None:
    await desk.waiting_jobs([1])
    async with desk.waiting_functions(2):
        await desk.at.open(f"#jobs?filter=queue:{desk.name}")
        await desk.at.page.get_by_label("Select all on this page").check()
        await desk.at.click("Cancel 3")
        await desk.at.sees("This cannot be undone for 2 of them")
        await desk.at.click("Cancel 3 jobs")
        await desk.at.closes_dialog()
        await desk.eventually(f"jobs/count?queue={desk.name}", lambda n: not any(n.values()))
    await desk.send("POST", f"undo/{(await desk.items('undo'))[0]['id']}", {})
    assert await counts_of(desk) == (1, 0)


async def test_every_operation_that_can_be_undone_is_listed_with_its_jobs(desk: Desk) -> None:
    await desk.waiting_jobs([1, 2])
    await desk.send("POST", "jobs/cancel", {"filter": {"queue": desk.name}})
    for job_id in await desk.waiting_jobs([3, 4, 5]):
        await desk.send("POST", "jobs/cancel", {"ids": [job_id]})
    await desk.at.open("#jobs")
    await desk.at.page.get_by_text("more that can be undone").click()
    entry = desk.at.page.locator(".undoable p", has_text=f"queue:{desk.name}")
    await entry.get_by_text("Undo…").click()
    await desk.at.click("Restore 2 jobs")
    await desk.at.closes_dialog()
    assert await counts_of(desk) == (2, 0)


async def test_one_hour_of_an_hourly_pipeline_is_skipped_or_run(desk: Desk) -> None:
    at = desk.at
    workflow = {"name": desk.name, "steps": [{"id": "load", "name": desk.name}]}
    await desk.send(
        "PUT", f"schedules/{desk.name}", {"schedule": "0 * * * *", "workflow": workflow}
    )
    dates = f"schedules/{desk.name}/dates?from=2025-03-01&to=2025-03-01"
    for hour in ("02", "04", "06"):
        times = {"from": f"2025-03-01T{hour}:00:00Z", "to": f"2025-03-01T{hour}:00:01Z"}
        await desk.send("POST", f"schedules/{desk.name}/backfill", times)
    await desk.eventually(f"{dates}&status=running", lambda page: len(page["items"]) == 3)
    for run in await desk.items(f"{dates}&status=running"):
        await desk.client.workflows.cancel(run["workflow_id"])

    async def hours(status: str) -> list[str]:
        return [run["nominal_at"][11:13] for run in await desk.items(f"{dates}&status={status}")]

    await at.open(f"#schedules?grid={desk.name}&to=2025-03-01")
    await at.page.locator(".date-reasons li", has_text="01 04:00").get_by_text("Skip…").click()
    await at.click("Skip 1 date")
    await at.closes_dialog()
    assert await hours("skipped") == ["04"]
    await at.click("load, 2025-03-01 03:00")
    await at.click("Start 1 run")
    await at.closes_dialog()
    assert await hours("running") == ["03"]
