"""The tenant of a resource decides the namespace of its keys, whoever sends the request."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from conformance_examples import FAR, taken
from conformance_site import ENCRYPTED, WAYS, Answer, Caller, Site

from cluster.machine import invariants
from cluster.machine.commands import AssignJobs, CompleteJobs, RegisterWorker
from cluster.machine.stored.jobs.tables.keys import BUFFER_WEIGHT
from cluster.machine.stored.workers.rows import WorkerSpec
from tests.api.api_fakes import continuing

Use = Callable[[Caller, str], Awaitable[str]]  # returns the id of what the key leads to


def id_in(answer: Answer) -> str:
    assert answer.status < 300, answer.raw
    found = answer.json
    return found.get("job_id") or found.get("id") or found["ids"][0]


def job(caller: Caller, **fields: Any) -> dict[str, Any]:
    return {"name": "t", "queue": caller.queue, **fields}


def flow(caller: Caller, **fields: Any) -> dict[str, Any]:
    return {"name": "w", "steps": [job(caller, id="a", name="step")], **fields}


async def post(caller: Caller, path: str, body: Any, key: str = "") -> str:
    return id_in(await caller.request("POST", path, body, {"Idempotency-Key": key} if key else {}))


async def unique(caller: Caller, key: str, **fields: Any) -> str:
    return await post(caller, "/v1/jobs/batch", [job(caller, unique_key=key, **fields)])


UNIQUE: dict[str, Use] = {
    "unique key": unique,
    "cache": lambda c, key: unique(c, key, on_conflict="cache", unique_ttl_seconds=600),
    "debounce": lambda c, key: unique(c, key, on_conflict="after"),
    "mailbox": lambda c, key: post(c, "/v1/messages", {"job": job(c, unique_key=key)}),
    "workflow key": lambda c, key: post(c, "/v1/workflows", flow(c, key=key)),
}
IDEMPOTENT: dict[str, Use] = {
    "job": lambda c, key: post(c, "/v1/jobs", job(c), key),
    "batch of one": lambda c, key: post(c, "/v1/jobs/batch", [job(c)], key),
    "batch": lambda c, key: post(c, "/v1/jobs/batch", [job(c), job(c, priority=2)], key),
    "workflow": lambda c, key: post(c, "/v1/workflows", flow(c), key),
}
USES = UNIQUE | IDEMPOTENT


async def limited(site: Site, tenant: str, *queues: str) -> Caller:
    caller = await site.caller("worker", tenant, queues=queues)
    caller.queue = queues[0]
    return caller


async def callers_of(site: Site, tenant: str) -> list[Caller]:
    """Returns every kind of caller that may use the queue `mail` of this tenant."""
    whole = [await site.tenant(tenant, way) for way in WAYS] if tenant else [site.admin]
    return [*whole, await limited(site, tenant, "mail"), await limited(site, tenant, "mail", "x")]


@pytest.mark.parametrize("tenant", ["", ENCRYPTED])
async def test_all_callers_of_a_queue_share_its_keys(site: Site, tenant: str) -> None:
    callers = await callers_of(site, tenant)
    for (name, use), first in itertools.product(USES.items(), callers):
        # An idempotent request repeats its body, which names the queue.
        others = [each for each in callers if name in UNIQUE or each.queue == first.queue]
        key = site.admin.new_name()
        assert len({await use(each, key) for each in (first, *others)}) == 1, name
        at_once = await asyncio.gather(*(use(each, f"{key}x") for each in (first, *others)))
        assert len({*at_once}) == 1, name
    invariants.check_invariants(site.node.raft.state)


@pytest.mark.parametrize("way", WAYS)
async def test_tenants_and_limited_keys_of_other_queues_share_nothing(site: Site, way: str) -> None:
    callers = [await site.tenant("red", way), await site.tenant("blue", way), site.admin]
    callers += [await limited(site, tenant, queue) for tenant in ("", "red") for queue in "ab"]
    for (name, use), order in itertools.product(USES.items(), (callers, callers[::-1])):
        key = site.admin.new_name()
        ids = [await use(each, key) for each in order]
        assert len({*ids}) == len(callers), name
        assert [await use(each, key) for each in order] == ids, name


@pytest.mark.parametrize("tenant", ["", "red"])
async def test_every_caller_reaches_one_mailbox_and_repeats_no_message(
    site: Site, tenant: str
) -> None:
    callers = await callers_of(site, tenant)
    for first in callers:
        job_id = await unique(first, key := site.admin.new_name())
        for each in callers:
            await post(each, f"/v1/jobs/{job_id}/messages", {"payload": 1}, key)
        assert (await first.must("GET", f"/v1/jobs/{job_id}/mailbox"))["unread"] == 1
        for each in callers:
            for named in ({"queue": each.queue}, {}):
                body = {"task": "t", "unique_key": key, **named}
                sent = await each.request("POST", "/v1/messages", body)
                if named or each.tenant == tenant:
                    assert id_in(sent) == job_id
                else:
                    assert "name its queue" in sent.json["detail"]
            listed = await each.request("GET", f"/v1/jobs?name=t&unique_key={key}")
            (found,) = listed.json["items"]
            assert (found["job_id"], found["unique_key"]) == (job_id, key)


async def complete(site: Site, ids: list[str]) -> None:
    propose, job_ids = site.node.proposer.propose, [*map(int, ids)]
    worker: Any = await propose(RegisterWorker(WorkerSpec("w", len(ids), ("*",), ("t",))))
    await propose(AssignJobs(worker.worker_id, job_ids))
    await propose(CompleteJobs(worker.worker_id, job_ids, [1] * len(ids), None))


@pytest.mark.parametrize("on_conflict", ["return", "replace"])
async def test_a_freed_key_is_free_for_every_api_key(site: Site, on_conflict: str) -> None:
    mail = await limited(site, "", "mail")
    for key, first, second in (("a", site.admin, mail), ("b", mail, site.admin)):
        cancelled = await unique(first, key, queue="mail")
        await first.must("POST", "/v1/jobs/cancel", {"ids": [cancelled]})
        job_id = await unique(second, key, queue="mail", on_conflict=on_conflict)
        assert await unique(first, key, queue="mail") == job_id != cancelled
        await complete(site, [job_id])
        assert await unique(first, key, queue="mail") == job_id


async def test_a_finished_job_is_found_only_in_its_own_queue(site: Site) -> None:
    same, other = await limited(site, "", "mail"), await limited(site, "", "other")
    for key, first, second in (("a", site.admin, same), ("b", same, site.admin)):
        job_id = await unique(first, key)
        await complete(site, [job_id])
        assert await unique(second, key) == job_id != await unique(other, key)


async def test_a_key_without_limits_still_covers_all_queues_without_a_tenant(site: Site) -> None:
    await site.tenant("red")
    queues = ("a", "mail.high", "mail.low")
    assert len({await unique(site.admin, "k", queue=queue) for queue in queues}) == 1


async def test_a_dead_letter_of_another_api_key_blocks_the_strict_order(site: Site) -> None:
    caller = await limited(site, "", "mail")
    job_id = await unique(site.admin, "k", on_conflict="in_strict_order")
    await taken(caller, "t")
    failure = {"attempt": 1, "error": "e", "retryable": False}
    await caller.must("PUT", f"/v1/jobs/{job_id}/fail", failure)
    later = await unique(caller, "k", on_conflict="in_strict_order")
    assert site.node.raft.state.tables.dependents.predecessor(int(later)) == int(job_id)


async def test_a_job_that_was_moved_out_of_sight_is_neither_named_nor_replaced(site: Site) -> None:
    caller = await limited(site, "red", "mail")
    job_id = await unique(caller, "k")
    await site.admin.must("PATCH", f"/v1/jobs/{job_id}", {"queue": "red.hidden"})
    for policy in ("return", "replace", "after"):
        jobs = [job(caller, unique_key=key, on_conflict=policy) for key in ("k", policy)]
        ids = (await caller.must("POST", "/v1/jobs/batch", jobs))["ids"]
        assert [*map(bool, ids)] == [False, True]
    moved = await site.admin.must("GET", f"/v1/jobs/{job_id}")
    assert (moved["status"], moved["unique_key"]) == ("pending", "k")


@pytest.mark.parametrize("kind", ["unique key", "cache", "mailbox"])
async def test_a_job_that_has_ended_out_of_sight_is_not_named(site: Site, kind: str) -> None:
    caller = await limited(site, "red", "mail")
    await post(caller, "/v1/jobs/batch", [job(caller, name="other")] * 70)  # for a distinct id
    request = job(caller, unique_key="k", unique_ttl_seconds=600)
    path, body = {
        "unique key": ("/v1/jobs", request),
        "cache": ("/v1/jobs", {**request, "on_conflict": "cache"}),
        "mailbox": ("/v1/messages", {"job": request}),
    }[kind]
    job_id, must = await post(caller, path, body), site.admin.must
    await must("PATCH", f"/v1/jobs/{job_id}", {"queue": "red.hidden"})
    worker = await must(
        "POST", "/v1/workers", {"speaks": [], "tasks": ["t"], "queues": ["red.hidden"]}
    )
    await must("POST", f"/v1/workers/{worker['worker_id']}/poll", {"wait": 20})
    await must("PUT", f"/v1/jobs/{job_id}/complete", {"attempt": 1})
    answer = await caller.request("POST", path, body)
    if kind == "cache":
        assert id_in(answer) != job_id
    else:
        assert answer.status in (409, 422) and job_id not in answer.json["detail"], answer.raw
        assert job_id not in answer.json.values()


async def test_repeating_the_request_of_a_wider_key_reveals_no_job(site: Site) -> None:
    whole, narrow = await site.tenant("red"), await limited(site, "red", "other")
    await whole.must("PUT", "/v1/rules/r", {"event": "e", "job": job(whole)})
    target = await unique(whole, "k")
    for path, body in (
        ("/v1/jobs", job(whole)),
        ("/v1/jobs/batch", [job(whole)]),
        ("/v1/workflows", flow(whole, key="w")),
        ("/v1/messages", {"task": "t", "unique_key": "k"}),
        (f"/v1/jobs/{target}/messages", {}),
    ):
        await post(whole, path, body, key := whole.new_name())
        again = await narrow.request("POST", path, body, {"Idempotency-Key": key})
        assert again.status in (403, 404), path
    event = "POST", "/v1/events/e", {}, {"Idempotency-Key": "e"}
    assert len((await whole.request(*event)).json["job_ids"]) == 1
    again = await narrow.request(*event)
    assert "Idempotency-Replayed" in again.headers and not again.json.get("job_ids")


async def test_acting_for_a_tenant_adds_no_right(site: Site) -> None:
    red, blue = await site.tenant("red"), await site.tenant("blue")
    path = f"/v1/jobs/{await unique(red, 'k')}"
    for caller, status in (
        (blue, 404),
        (await limited(site, "", "mail"), 403),
        (await limited(site, "", "red.other"), 404),
        (await limited(site, "", "red.*"), 200),
    ):
        caller.job_tenant = "red"
        assert (await caller.request("GET", path)).status == status
    assert (await caller.request("PUT", "/v1/templates/t", {"job": job(red)})).status == 403


async def test_the_heir_of_a_tenant_gets_no_earlier_answer(site: Site) -> None:
    answers = []
    for _ in range(2):
        caller = await site.tenant("red")
        job_id = await post(caller, "/v1/jobs", job(caller), "k")
        purge = await caller.request("POST", "/v1/queues/mail/purge", {}, {"Idempotency-Key": "p"})
        assert "Idempotency-Replayed" not in purge.headers
        answers.append(job_id)
        await site.admin.must("DELETE", "/v1/tenants/red")
    assert answers[0] != answers[1]


async def test_keys_from_before_the_level_was_raised_still_match(tmp_path: Path) -> None:
    """Release 0.7.0 wrote the log at feature level 12, with `tests/api/stored_logs/make.py`. Each
    kind of caller has used each kind of key."""
    async with continuing(tmp_path, "keys_of_callers") as (api, facts):
        site: Any = SimpleNamespace(url=api.url, session=api.client.session)
        callers = [Caller(site, *fields) for *fields, _ in facts["callers"]]
        for caller, (*_, job_tenant) in zip(callers, facts["callers"], strict=True):
            caller.job_tenant = job_tenant
        uses = [*USES.values(), lambda c, key: post(c, "/v1/schedules", job(c) | FAR, key)]
        cases = [*enumerate(itertools.product(uses, callers))]
        assert [await use(each, f"n{number}") for number, (use, each) in cases] == facts["ids"]
        blue = Caller(site, facts["admin"], "", "blue.mail")
        await blue.must("PUT", "/v1/tenants/blue", {"submissions_per_minute": None})
        await blue.must("POST", "/v1/keys", {"name": "k", "role": "admin", "tenant": "blue"})
        for number, (use, _) in cases[: -len(callers)]:
            assert await use(blue, f"n{number}") not in facts["ids"]


async def test_packed_keys_of_another_api_key_match(site: Site) -> None:
    caller = await limited(site, "", "mail")
    jobs = [job(caller, unique_key=f"k{number}") for number in range(BUFFER_WEIGHT)]
    ids = (await caller.must("POST", "/v1/jobs/batch", jobs))["ids"]
    await complete(site, ids)
    assert site.node.raft.state.tables.uniques.pages
    assert await unique(site.admin, "k7") == ids[7]
