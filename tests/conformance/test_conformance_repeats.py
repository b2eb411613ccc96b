"""A POST that is repeated with its idempotency key has its effect once."""

import asyncio
from typing import Any

import pytest
from conformance_examples import (
    NOT_SENT,
    bodies,
    is_for_tenants,
    operation,
    pending_job,
    prepared,
    routes,
    succeeded,
)
from conformance_site import ENCRYPTED, Caller, Site, require_none

from cluster.api.http.idempotency import IdempotentResponses
from cluster.consensus import ProposalOutcome

OF_CLUSTER = "It asks for a state of the cluster itself, so a repeat changes nothing more."
EXEMPT: dict[str, str] = {
    **NOT_SENT,
    **dict.fromkeys(
        (
            "POST /v1/cluster/upgrade", "POST /v1/cluster/members",
            "POST /v1/cluster/overload", "POST /v1/cluster/clock/accept",
            "POST /v1/cluster/clock/correct", "POST /v1/cluster/switchover",
            "POST /v1/cluster/failover", "POST /v1/cluster/lease", "POST /v1/cluster/import",
            "POST /v1/cells/confirm", "POST /v1/cells/join", "POST /v1/cells/sync",
            "POST /v1/cells/clusters",
        ),
        OF_CLUSTER,
    ),
    "POST /v1/cluster/transfer": "It changes no replicated state, only who leads.",
    "POST /v1/cluster/backup": "It only reads.",
    "POST /v1/cells/pauses-and-secrets": "It only reads.",
    "POST /v1/cells/shard-survey": "It only reads.",
    "POST /v1/cluster/key-uses": "A repeat reports the same uses again.",
    "POST /v1/cluster/downloads": "Only nodes send it, and never twice.",
    "POST /v1/cluster/reload": "It changes no replicated state, only the nodes' settings.",
    "POST /v1/cluster/reload/node": "It changes no replicated state, only the node's settings.",
    "POST /v1/cluster/history/read": "It only reads.",
    "POST /v1/broker/records": "A repeat stores the same value under the same name.",
    "POST /v1/broker/revocations": "A repeat finds only notices, and leaves them alone.",
    "POST /v1/calendars/import": "It needs an optional package, and stores the same days again.",
    "POST /v1/workers": "A second registration gets no jobs unless it polls, and expires.",
    "POST /v1/workers/{worker_id}/poll": "Each poll takes jobs; heartbeats tell which were lost.",
    "POST /v1/locks/{name}": "The owner identifies the request: a repeat renews its lease.",
    "POST /v1/checkins/{name}/{secret}": "A repeat only moves the time at which it was heard.",
    "POST /v1/checkins/{name}/{secret}/{ending}": "The same.",
}  # fmt: skip
POSTS = [route for route in routes("POST") if route not in EXEMPT]


def _state(site: Site) -> dict[str, Any]:
    """Returns the state without the time, the idempotency keys and the audit log of requests. It
    also omits the requests for a scrub, because one follows every erasure request."""
    state = site.node.raft.state
    sections = {
        name: rows
        for name, rows in site.sections().items()
        if name not in ("header", "requests", "scrub_requests") and not name.startswith("audit")
    }
    return sections | {"next job id": state.next_job_id}


def forget_answers(site: Site) -> None:
    """Drops the cached responses, like a new leader that has only the replicated state."""
    site.node.parts.singletons.pop(IdempotentResponses, None)


async def repeat_faults(site: Site, route: str, caller: Caller) -> list[str]:
    """Returns the faults of repeating a request after a new subject for it has been created."""
    faults = []
    for body in bodies(route):
        request, key = await prepared(route, caller, body), caller.new_name()
        first = await request.send(caller, Idempotency_Key=key)
        assert succeeded(first), first.raw
        await prepared(route, caller, body)
        for leader in ("the same leader", "another leader"):
            before = _state(site)
            again = await request.send(caller, Idempotency_Key=key)
            after = _state(site)
            if changed := [name for name in before | after if before.get(name) != after.get(name)]:
                faults.append(f"{route} at {leader} changed {changed}")
            is_told = again.status == first.status or b"already_applied" in again.raw
            if _takes_key(route) and not is_told:
                faults.append(f"{route} at {leader} was answered {again.raw!r}")
            forget_answers(site)
    return faults


def _takes_key(route: str) -> bool:
    return any(each["name"] == "Idempotency-Key" for each in operation(route).get("parameters", ()))


def test_exemptions_are_of_routes_that_exist() -> None:
    assert set(EXEMPT) <= set(routes("POST"))


@pytest.mark.in_ci
@pytest.mark.parametrize("route", POSTS)
@pytest.mark.usefixtures("every_way")
async def test_a_repeated_request_has_its_effect_once(site: Site, route: str) -> None:
    caller = await site.tenant(ENCRYPTED) if is_for_tenants(route) else site.admin
    require_none(await repeat_faults(site, route, caller))


async def test_a_planted_route_that_ignores_the_key_is_found(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        IdempotentResponses, "run_once", lambda self, services, request, body, handle: handle()
    )
    assert await repeat_faults(site, "POST /v1/queues/{name}/purge", site.admin)


TRIGGER = "POST /v1/schedules/{schedule_id}/trigger"


async def test_repeats_at_the_same_time_share_one_answer(site: Site) -> None:
    request = await prepared(TRIGGER, site.admin)
    answers = await asyncio.gather(*(request.send(site.admin, Idempotency_Key="k") for _ in "abc"))
    assert len({answer.raw for answer in answers}) == len(site.node.raft.state.tables.jobs) == 1
    assert sum("Idempotency-Replayed" in answer.headers for answer in answers) == 2
    other = await request._replace(body={"priority": 1}).send(site.admin, Idempotency_Key="k")
    assert other.json["code"] == "idempotency_mismatch"


async def test_a_repeat_after_an_unknown_outcome_does_nothing_again(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first entry is still on its way when the repeat arrives."""
    request, raft, held = await prepared(TRIGGER, site.admin), site.node.raft, []
    propose = raft.propose_raw

    def time_out_first(commands: Any, callback: Any) -> None:
        if not held:
            held.append(commands)
            callback(ProposalOutcome.UNKNOWN, None)
            return
        monkeypatch.setattr(raft, "propose_raw", propose)
        propose(held[0], lambda outcome, results: None)
        propose(commands, callback)

    monkeypatch.setattr(raft, "propose_raw", time_out_first)
    assert (await request.send(site.admin, Idempotency_Key="k")).status == 504
    assert (await request.send(site.admin, Idempotency_Key="k")).json["code"] == "already_applied"
    assert len(raft.state.tables.jobs) == 1


async def test_a_request_that_found_nothing_to_do_does_not_act_later(site: Site) -> None:
    request = "POST", "/v1/queues/mail/purge", {}, {"Idempotency-Key": "k"}
    await site.admin.must("POST", "/v1/queues/mail/pause", {})
    assert (await site.admin.request(*request)).status == 200
    await pending_job(site.admin)
    forget_answers(site)
    assert (await site.admin.request(*request)).json["code"] == "already_applied"
    assert len(site.node.raft.state.tables.jobs) == 1


async def test_a_refused_request_may_be_repeated(site: Site) -> None:
    request = await prepared("POST /v1/workflows/{workflow_id}/retry", site.admin)
    await site.admin.must("POST", request.path, {})  # it runs again, so a retry is refused
    assert (await request.send(site.admin, Idempotency_Key="k")).status == 409
    await site.admin.must("POST", request.path.replace("retry", "cancel"), {})
    assert (await request.send(site.admin, Idempotency_Key="k")).status == 200
