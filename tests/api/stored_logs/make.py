"""Writes the logs in this folder with the code and the test helpers of release 0.7.0.

Unpack that release into a folder, and run this in it. Name the logs that you want to write:

    PYTHONPATH=. python PATH/TO/make.py [NAME ...]

Each file is gzipped MessagePack with a node's log, the node's time, and the facts that a test
needs, such as API keys. `api_fakes.continuing` replays it.
"""

# ruff: noqa: E402

import asyncio
import gzip
import sys
import tempfile
from functools import partial
from pathlib import Path

FOLDERS = ("api", "api/access", "api/hooks", "api/jobs", "api/schedules", "api/workflows")
sys.path += [f"tests/{folder}" for folder in (*FOLDERS, "conformance")]

import msgspec
import test_alert_causes
import test_api_deliveries
import test_api_encrypted_resources
import test_api_private_queues
import test_api_rerun
import test_api_schedule_declarations
import test_api_whole_batches
import test_conformance_namespaces as namespaces
from api_fakes import serving
from backfill_helpers import ONE_STEP, backfill
from conformance_site import WAYS, Caller, Site
from ledger_helpers import dates_of, night
from schedule_helpers import fail, fire, store, take
from tenants_rig import Tenants
from test_api_failure_rule import must, order

from cluster.machine.commands import RaiseLevel


async def unique_keys(api):
    over = await api.submit(unique_key="over")
    await must(api, "POST", f"/v1/jobs/{over}/cancel")
    return {"over": over, "live": await api.submit(unique_key="live")}


async def outbox_batch(api):
    jobs, headers = test_api_whole_batches.JOBS[:1], test_api_whole_batches.numbered(1)
    assert (await api("POST", "/v1/jobs/batch", jobs, **headers)).status == 201


async def plain_rule(api):
    await (tenants := Tenants(api)).open()
    await tenants("cluster", "PUT", "/v1/tenants/red/encryption", {})
    await tenants("red", "PUT", "/v1/rules/r", test_api_encrypted_resources.RULE)
    return tenants.keys


async def delivery(api, sender):
    await test_api_deliveries.hook(api, sender)
    headers = test_api_deliveries.signed(sender, b"1", "a") | {"X-Shopify-Topic": "orders/paid"}
    headers |= {"X-Gitlab-Token": test_api_deliveries.SECRET, "X-Gitlab-Event-UUID": "a"}
    assert (await test_api_deliveries.post(api, b"1", **headers)).json["is_new"]


async def schedule(api):
    module = test_api_schedule_declarations
    return (await must(api, "PUT", module.PATH, module.HOURLY))["version"]


async def runs_without_ledger(api):
    worker = await api.worker()
    await store(api, ONE_STEP)
    bad = await night(api, worker, fail)
    await night(api, worker, hours=26)
    await backfill(api, worker, dates_of(bad))
    await fire(api)
    (running,) = await take(worker)
    return {"failed": bad.job_id, "running": running.job_id}


async def fan_out(api):
    return await test_api_rerun.fanned_out(api)


async def incident(api):
    worker, ops = await api.worker(), test_alert_causes.OnCall(api)
    await store(api, ONE_STEP)
    await ops.watch("failures", schedule="x")
    await night(api, worker, fail)
    assert await ops.events() == ["firing"]
    await ops.acknowledge()
    await api.node.registry.leave(worker.id)
    return sorted(ops.seen)


async def keys_of_callers(api):
    class ScriptedSite(Site):
        url = api.url

    site = ScriptedSite(api.node.settings.data, api.client.session, None)
    first = await must(api, "POST", "/v1/access/init", {})
    site.admin = Caller(site, first["key"])
    await site.admin.must("PUT", "/v1/tenants/default", {"submissions_per_minute": None})
    callers = [await site.tenant("red", way) for way in WAYS if way != "two keys"]
    callers += [await namespaces.limited(site, "red", "mail")]
    callers += await namespaces.callers_of(site, "")

    def create_schedule(caller, key):
        body = namespaces.job(caller) | namespaces.FAR
        return namespaces.post(caller, "/v1/schedules", body, key)

    uses = [*namespaces.USES.values(), create_schedule]
    cases = [(use, caller) for use in uses for caller in callers]
    ids = [await use(caller, f"n{number}") for number, (use, caller) in enumerate(cases)]
    await site.admin.must("POST", "/v1/jobs/cancel", {"ids": ids[: len(callers)]})
    fields = [[each.key, each.tenant, each.queue, each.job_tenant] for each in callers]
    return {"admin": first["key"], "callers": fields, "ids": ids}


async def failure_rule(api, workflow, raised_to=0):
    if raised_to:
        await api.node.proposer.propose(RaiseLevel(raised_to))
    timing = {"schedule": "0 0 1 1 *"}
    await must(api, "PUT", "/v1/templates/order", {"workflow": workflow})
    await must(api, "PUT", "/v1/templates/yearly", {"schedule": timing | {"workflow": workflow}})
    await must(api, "PUT", "/v1/schedules/inline", timing | {"workflow": workflow})
    await must(api, "PUT", "/v1/schedules/templated", timing | {"template": "order"})
    return (await must(api, "POST", "/v1/workflows", workflow))["id"]


async def keys_outside_tenants(api):
    """The jobs of two tenants submit from the workers of an application without a name."""
    await (tenants := Tenants(api)).open()
    ids = {}
    for tenant in ("red", "blue"):
        headers = {
            "X-Quorate-Job-Tenant": f"{tenant}; compatible",
            "X-Quorate-Meaning": "names-as-written",
        }
        post = partial(tenants, "cluster", "POST", **headers)
        job = {"name": "invoice", "queue": "billing"}
        for key in ("live", "over"):
            answer = await post("/v1/jobs", job | {"unique_key": key, "unique_ttl_seconds": 600})
            ids[f"{tenant} {key}"] = answer.json["id"]
        flow = {"name": "w", "key": "flow", "steps": [job | {"id": "a"}]}
        ids[f"{tenant} flow"] = (await post("/v1/workflows", flow)).json["id"]
    assert len({*ids.values()}) >= 4
    await tenants(
        "cluster", "POST", "/v1/jobs/cancel", {"ids": [ids["red over"], ids["blue over"]]}
    )
    return {"keys": tenants.keys, "ids": ids}


async def encrypted_child(api):
    await must(api, "PUT", "/v1/tenants/red/encryption", {})
    headers = {"X-Quorate-Job-Tenant": "red; compatible", "X-Quorate-Meaning": "names-as-written"}
    body = {"name": "echo", "payload": {"text": "hello"}}
    assert (await api("POST", "/v1/jobs", body, **headers)).json["queue"] == "default"


async def task_defaults(api, seed):
    """Only the facts are used, as a reference for the private queues of applications."""
    history = await test_api_private_queues.defaults_after_each_start(api, seed)
    api.node.log.entries.clear()
    return history


# Each name has the feature level at which its log begins, and the function that writes it.
LOGS = {
    "unique_keys": (5, unique_keys),
    "outbox_batch": (9, outbox_batch),
    "plain_rule": (11, plain_rule),
    **{
        f"delivery_{sender}": (11, partial(delivery, sender=sender))
        for sender in ("github", "shopify", "token")
    },
    "schedule": (11, schedule),
    "runs_without_ledger": (12, runs_without_ledger),
    "fan_out": (12, fan_out),
    "keys_of_callers": (12, keys_of_callers),
    "incident": (14, incident),
    **{
        f"rule_{rule or 'unstated'}_{level}": (level, partial(failure_rule, workflow=order(rule)))
        for level in (12, 13, 17)
        for rule in (None, "implicit")
    },
    "rule_flagged_17": (17, partial(failure_rule, workflow=order(handles_failure=False))),
    "rule_implicit_after_13": (13, partial(failure_rule, workflow=order("implicit"), raised_to=17)),
    "encrypted_child": (17, encrypted_child),
    "keys_outside_tenants": (17, keys_outside_tenants),
    **{f"task_defaults_{seed}": (14, partial(task_defaults, seed=seed)) for seed in range(6)},
}
ENCRYPTION_KEYS = {"plain_rule": "ab" * 32, "encrypted_child": "cd" * 32}


async def write(name):
    level, scenario = LOGS[name]
    settings = {"encryption_key": f"red={ENCRYPTION_KEYS[name]}"} if name in ENCRYPTION_KEYS else {}
    with tempfile.TemporaryDirectory() as folder:
        async with serving(Path(folder), feature_level_max=level, **settings) as api:
            assert api.node.raft.feature_level == level
            facts = await scenario(api)
            stored = api.node.log.entries, api.node.wall.now_ms(), facts
            data = gzip.compress(msgspec.msgpack.encode(stored), mtime=0)
    Path(__file__).with_name(f"{name}.gz").write_bytes(data)


if __name__ == "__main__":
    for each in sys.argv[1:] or LOGS:
        asyncio.run(write(each))
