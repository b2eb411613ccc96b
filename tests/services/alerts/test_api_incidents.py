"""Tenants acknowledge their own incidents, and the audit log says who did."""

from datetime import datetime, timedelta
from unittest.mock import Mock

from api_fakes import Api
from tenants_rig import Tenants

from cluster.actors.alerts.evaluator import AlertEvaluator
from cluster.machine.stored.alerts.commands import MoveIncident


async def test_only_an_operator_of_the_tenant_acknowledges(api: Api, tenants: Tenants) -> None:
    await tenants("red", "PUT", "/v1/channels/pager", {"kind": "pagerduty", "secret": "x"})
    escalation = {"after_seconds": 60, "notify": ["pager"]}
    alert = {"watch": "slowdown", "limit": 3, "task": "*", "escalation": escalation}
    assert (await tenants("blue", "PUT", "/v1/alerts/slow", alert)).status == 422
    assert (await tenants("red", "PUT", "/v1/alerts/slow", alert)).json["escalation"] == escalation
    await api.node.parts.proposer.propose(MoveIncident("red.slow", "red.t", "firing", 0))
    (incident,) = (await tenants.get("red", "/v1/incidents"))["items"]
    path = f"/v1/incidents/{incident['id']}/acknowledge"
    assert (await tenants("blue", "POST", path, {})).status == 404
    assert (await api("POST", path, {}, **await tenants.key("red", role="viewer"))).status == 403
    ann = await tenants.key("red", role="operator", name="ann")
    first = (await api("POST", path, {}, **ann)).json
    assert first["acknowledged_by"].startswith("ann")
    assert (await tenants("red", "POST", path, {})).json == first
    entries = (await tenants.get("red", "/v1/audit"))["items"]
    (entry,) = (each for each in entries if each["action"] == "acknowledge")
    assert (entry["target"], entry["after"]["acknowledged"]) == ("alert slow", True)


async def test_an_incident_shows_its_quiet_period_and_keeps_its_reason(api: Api) -> None:
    node = api.node
    clear_since_ms = node.parts.incidents_clear_since_ms
    await api("PUT", "/v1/alerts/full", {"watch": "waiting", "limit": 1, "queue": "*"})
    for queue in ("a", "b"):
        await node.proposer.propose(MoveIncident("full", queue, "firing", 0, f"{queue} is full"))
    await node.proposer.propose(MoveIncident("full", "b", "over", 1, "b is empty"))
    resolved, firing = (await api.get("/v1/incidents"))["items"]
    assert (resolved["text"], resolved["reason"]) == ("b is empty", "b is full")
    assert (await api.get("/v1/incidents?open=true&limit=1"))["items"] == [firing]
    assert firing["clear_since"] is None

    evaluator = AlertEvaluator(
        node.raft,
        node.proposer,
        node.wall,
        node.ready_queues,
        Mock(),
        clear_since_ms=clear_since_ms,
    )
    await evaluator.evaluate()
    (quiet,) = (await api.get("/v1/incidents?open=true"))["items"]
    assert quiet["clear_since"] is not None


async def test_a_pending_incident_is_counted_apart_and_says_when_it_fires(api: Api) -> None:
    alert = {"watch": "waiting", "limit": 1, "queue": "*", "for_seconds": 3600}
    await api("PUT", "/v1/alerts/full", alert)
    await api.node.proposer.propose(MoveIncident("full", "a", "pending", 0, "a is full"))
    await api.node.proposer.propose(MoveIncident("full", "b", "firing", 0, "b is full"))
    shown = await api.get("/v1/alerts/full")
    assert (shown["open"], shown["pending"]) == (2, 1)
    pending, firing = shown["incidents"]
    began_at = datetime.fromisoformat(pending["began_at"])
    assert datetime.fromisoformat(pending["fires_at"]) == began_at + timedelta(hours=1)
    assert firing["fires_at"] is None
