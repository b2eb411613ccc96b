"""Tests plans and diffs of templates, and the templates that applications declare at startup."""

from typing import Any

from api_fakes import Api

from quorate.wire.template_digest import canonical_content, content_digest
from quorate.wire.templates import TemplateContent

STEPS = [{"id": "load", "name": "load"}, {"id": "send", "name": "send", "after": ["load"]}]
FLOW: dict[str, Any] = {"workflow": {"name": "w", "steps": STEPS}}


def job(**fields: Any) -> dict[str, Any]:
    return {"job": {"name": "t", **fields}}


async def test_a_plan_names_what_differs(api: Api) -> None:
    plan = (await api("POST", "/v1/templates/flow/plan", FLOW)).json
    assert (plan["before"], plan["after"], plan["active_version"]) == (0, 0, 0)
    assert (await api("GET", "/v1/templates/flow")).status == 404  # nothing was stored
    await api("PUT", "/v1/templates/flow", FLOW)
    other = {"workflow": {"name": "w", "steps": [{**STEPS[1], "queue": "mail"}, STEPS[0]]}}
    plan = (await api("POST", "/v1/templates/flow/plan", other)).json
    assert plan["active_version"] == 1
    assert plan["changes"] == [
        {"field": "/workflow/steps/send/queue", "before": None, "after": "mail"}
    ]
    await api("PUT", "/v1/templates/flow", other)
    back = (await api("POST", "/v1/templates/flow/plan", FLOW)).json
    assert (back["before"], back["after"]) == (2, 1)
    diff = await api.get("/v1/templates/flow/diff")
    assert (diff["before"], diff["after"], len(diff["changes"])) == (1, 2, 1)
    assert not (await api.get("/v1/templates/flow/diff?before=2"))["changes"]
    bad = {"job": {"name": "t", "priority": 70}}
    assert (await api("POST", "/v1/templates/flow/plan", bad)).status == 422


async def test_redeclaring_a_template_does_not_undo_a_rollback(api: Api) -> None:
    async def bring(**fields: Any) -> int:
        said = {**job(**fields), "source": "declared-in:shop"}
        return int((await api("PUT", "/v1/templates/t", said)).json["active_version"])

    assert [await bring(), await bring(priority=1), await bring(priority=1)] == [1, 2, 2]
    await api("POST", "/v1/templates/t/activate", {"version": 1, "reason": "mails twice"})
    assert await bring(priority=1) == 1  # a worker of the bad release starts again
    assert await bring(priority=2) == 3
    assert await bring() == 1  # the change was taken back in the code
    digest = content_digest(
        canonical_content(TemplateContent(job={"name": "t", "on_conflict": "return"}))
    )
    asked: dict[str, Any] = {"digests": {"t": digest, "new": digest}, "source": "declared-in:shop"}
    answer = (await api("POST", "/v1/templates/compare", asked)).json
    assert answer == {"differ": ["new"], "others": []}
    asked["digests"] = {}
    assert (await api("POST", "/v1/templates/compare", asked)).json["others"] == ["t"]
    assert not (await api("POST", "/v1/templates/compare", {"digests": {}})).json["others"]


async def test_a_plan_shows_payloads_only_to_who_may_see_them(api: Api) -> None:
    await api("PUT", "/v1/templates/t", job(payload={"card": "1234"}, queue="a"))
    key = (await api("POST", "/v1/access/init", {})).json["key"]
    made = {"name": "o", "role": "operator"}
    admin = {"Authorization": f"Bearer {key}"}
    operator = (await api("POST", "/v1/keys", made, **admin)).json["key"]
    new = job(payload={"card": "5678"}, queue="b")
    answer = await api("POST", "/v1/templates/t/plan", new, Authorization=f"Bearer {operator}")
    assert answer.json["changes"] == [
        {"field": "/job/payload/card", "before": None, "after": None},
        {"field": "/job/queue", "before": "a", "after": "b"},
    ]


async def test_workers_may_declare_templates_but_not_activate_versions(api: Api) -> None:
    key = (await api("POST", "/v1/access/init", {})).json["key"]
    admin = {"Authorization": f"Bearer {key}"}
    made = await api("POST", "/v1/keys", {"name": "w", "role": "worker"}, **admin)
    worker = {"Authorization": f"Bearer {made.json['key']}"}
    said = {**job(), "source": "declared-in:shop"}
    assert (await api("PUT", "/v1/templates/t", said, **worker)).status == 200
    asked = {"digests": {}, "source": "declared-in:shop"}
    assert (await api("POST", "/v1/templates/compare", asked, **worker)).json["others"] == ["t"]
    back = {"version": 1}
    assert (await api("POST", "/v1/templates/t/activate", back, **worker)).status == 403
