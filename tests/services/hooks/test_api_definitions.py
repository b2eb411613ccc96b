"""Tests who may store and read rules and hooks, and which definitions are refused."""

from typing import Any

import msgspec
import pytest
from api_fakes import Api
from tenants_rig import Tenants

from cluster.machine.stored.hooks.commands import PutHook, PutRule
from cluster.machine.stored.hooks.rows import Hook, Rule
from quorate.wire.parsing.job_fields import TAGS_MAX

HEADS: dict[str, dict[str, Any]] = {
    "rules": {"event": "e"},
    "hooks": {"sender": "token", "secret": "x" * 8},
}
HUGE = b'{"name":"t","on_failure":{"name":"b","payload":{"a":1e999}}}'
PRIVATE = "4111 1111"


@pytest.mark.parametrize("kind", HEADS)
@pytest.mark.parametrize(
    ("name", "job"),
    [
        ("r", HUGE),
        ("r", b'{"name":"t","on_success":{"name":"b","on_failure":%b}}' % HUGE),
        ("r", msgspec.json.encode({"name": "t", "tags": [f"t{n}" for n in range(TAGS_MAX)]})),
        ("r" * 125, b'{"name":"t"}'),
    ],
    ids=["number", "nested number", "no room for the tag", "name too long for the tag"],
)
async def test_a_definition_that_could_never_work_is_refused(
    api: Api, kind: str, name: str, job: bytes
) -> None:
    answer = await api("PUT", f"/v1/{kind}/{name}", {**HEADS[kind], "job": msgspec.Raw(job)})
    assert answer.status == 422, answer
    assert (await api.get(f"/v1/{kind}"))["items"] == []


async def test_rows_with_unreadable_numbers_are_listed_and_start_jobs(api: Api) -> None:
    await api.node.proposer.propose(PutRule(Rule("r", "e", HUGE)))
    await api.node.proposer.propose(PutHook(Hook("r", "token", ("x" * 8,), HUGE)))
    for kind in HEADS:
        (view,) = (await api.get(f"/v1/{kind}"))["items"]
        assert view["job"]["on_failure"]["payload"] == {"a": "1e999"}
    assert len((await api("POST", "/v1/events/e", {})).json["job_ids"]) == 1


async def test_an_event_with_an_unreadable_number_is_judged_by_its_other_fields(api: Api) -> None:
    when = [{"pointer": "/id", "op": "==", "value": 1}]
    await api(
        "PUT", "/v1/rules/r", {"event": "e", "job": {"name": "t", "key": "/id"}, "when": when}
    )
    sent = await api("POST", "/v1/events/e", b'{"payload": {"id": 1, "a": 1e999}}')
    assert len(sent.json["job_ids"]) == 1


def rule(queue: str, **job: Any) -> dict[str, Any]:
    return {"event": "order:*", "job": {"name": "t", "queue": queue, **job}}


@pytest.mark.parametrize("owner", ["cluster", "red"])
async def test_a_worker_stores_rules_for_its_own_queues(tenants: Tenants, owner: str) -> None:
    tenants.keys["all"] = await tenants.key(owner, role="worker")
    tenants.keys["mail"] = await tenants.key(owner, role="worker", queues=["mail"])
    tenants.keys["submitter"] = await tenants.key(owner, role="submitter")
    to_ops = {"name": "b", "on_success": {"name": "c", "queue": "ops"}, "queue": "mail"}
    for who, name, body, status in (
        ("submitter", "a", rule("mail"), 403),
        ("all", "ops", rule("ops"), 200),
        ("all", "chain", rule("mail", on_failure=to_ops), 200),
        ("mail", "a", rule("mail"), 200),
        ("mail", "a", rule("mail", max_retries=9), 200),
        ("mail", "a", rule("ops"), 403),
        ("mail", "b", rule("mail", on_failure=to_ops), 403),
        ("mail", "ops", rule("mail"), 403),
        ("mail", "chain", rule("mail"), 403),
    ):
        answer = await tenants(who, "PUT", f"/v1/rules/{name}", body)
        assert answer.status == status, (who, name, answer)
    for who in ("all", "mail"):
        assert (await tenants(who, "DELETE", "/v1/rules/a")).status == 403
    assert len((await tenants(owner, "POST", "/v1/events/order:1", {})).json["job_ids"]) == 3
    jobs = (await tenants.get(owner, "/v1/jobs"))["items"]
    assert sorted(job["queue"] for job in jobs) == ["mail", "mail", "ops"]


async def test_a_worker_without_a_tenant_leaves_the_rules_of_tenants_alone(
    tenants: Tenants,
) -> None:
    tenants.keys["worker"] = await tenants.key("cluster", role="worker")
    await tenants("red", "PUT", "/v1/rules/a", rule("mail"))
    for name, status in (("red.a", 403), ("red.new", 403), ("shop.tasks.book", 200)):
        assert (await tenants("worker", "PUT", f"/v1/rules/{name}", rule("mail"))).status == status


async def test_the_rule_of_a_limited_key_replaces_no_job_in_another_queue(tenants: Tenants) -> None:
    tenants.keys["mail"] = await tenants.key("cluster", role="worker", queues=["mail"])
    job = {"name": "t", "queue": "ops", "unique_key": "7", "payload": "mine"}
    job_id = (await tenants("cluster", "POST", "/v1/jobs", job)).json["job_id"]
    replacing = rule("mail", key="/id", on_conflict="replace")
    assert (await tenants("mail", "PUT", "/v1/rules/a", replacing)).status == 200
    await tenants("mail", "POST", "/v1/events/order:1", {"payload": {"id": 7}})
    other = await tenants.get("cluster", f"/v1/jobs/{job_id}")
    assert (other["status"], other["payload"]) == ("pending", "mine")
    (own,) = (await tenants.get("mail", "/v1/jobs"))["items"]
    assert own["unique_key"] == "7"


async def test_a_key_without_payloads_sees_none_in_definitions_or_audit(tenants: Tenants) -> None:
    job = {"name": "t", "queue": "mail", "on_failure": {"name": "b", "payload": {"card": PRIVATE}}}
    when = [{"op": "==", "value": PRIVATE}]
    await tenants("red", "PUT", "/v1/rules/r", {**HEADS["rules"], "job": job, "when": when})
    await tenants("red", "PUT", "/v1/hooks/r", {**HEADS["hooks"], "job": job})
    checkin = await tenants("red", "PUT", "/v1/checkins/r", {"every_seconds": 60})
    await tenants.api("POST", checkin.json["path"], PRIVATE.encode())
    tenants.keys["operator"] = await tenants.key("red", role="operator")
    for path in ("rules", "rules/r", "hooks", "hooks/r", "checkins", "checkins/r"):
        assert PRIVATE in str(await tenants.get("red", f"/v1/{path}"))
        assert PRIVATE not in str(await tenants.get("operator", f"/v1/{path}"))
    entries = (await tenants.get("operator", "/v1/audit"))["items"]
    jobs = [each["after"]["job"] for each in entries if each["target"][:4] in ("rule", "hook")]
    assert jobs == ['{"name":"t","queue":"mail","on_failure":true}'] * 2
    assert PRIVATE not in str(entries)
