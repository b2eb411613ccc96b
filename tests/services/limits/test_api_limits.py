"""Tests concurrency limits, rate limits, pauses and fair sharing by limit key."""

from api_fakes import Api


async def test_one_job_at_a_time_for_each_customer(api: Api) -> None:
    worker = await api.worker(slots=9)
    said = await api("PUT", "/v1/limits/customer", {"concurrency": 1})
    assert said.json == {
        **dict.fromkeys(("budget", "timezone", "when_spent", "spent", "left", "resets_at")),
        "adaptive": False, "current_concurrency": None, "unlimited": [], "declared_limits": [],
        "key": "customer", "value": None, "concurrency": 1, "rate": None, "burst": None,
        "weight": None, "paused": False, "note": None, "running": None,
        "breaker": None, "probe_seconds": None, "breaker_opened_at": None,
    }  # fmt: skip
    first = await api.submit(keys={"customer": "a"})
    assert [job.job_id for job in await worker.take()] == [int(first)]
    jobs = [{"name": "t", "keys": {"customer": each}} for each in "aab"] + [{"name": "t"}]
    batch = (await api("POST", "/v1/jobs/batch", jobs)).json["ids"]
    assert [str(job.job_id) for job in await worker.take()] == batch[2:]
    held = await api.get(f"/v1/jobs/{batch[0]}")
    assert (held["reason"], held["keys"]) == ("key_limit", {"customer": "a"})
    clone = (await api("POST", f"/v1/jobs/{batch[0]}/clone")).json
    assert clone["keys"] == {"customer": "a"}
    raised = await api("PUT", "/v1/limits/customer/a", {"concurrency": 3})
    assert (raised.json["value"], raised.json["running"]) == ("a", 1)
    assert [str(job.job_id) for job in await worker.take()] == batch[:2]
    listed = await api.get("/v1/limits?limit=1")
    assert [each["value"] for each in listed["items"]] == [None]
    rest = await api.get(f"/v1/limits?cursor={listed['next_cursor']}")
    assert ([each["value"] for each in rest["items"]], rest["next_cursor"]) == (["a"], None)
    assert (await api("DELETE", "/v1/limits/customer/a")).status == 204
    assert (await api.get("/v1/limits/customer/a"))["concurrency"] is None


async def test_a_key_is_paused(api: Api) -> None:
    worker = await api.worker()
    await api("PUT", "/v1/limits/customer/a", {"rate": "100/s"})
    paused = await api("POST", "/v1/limits/customer/a/pause", {"note": "unpaid"})
    assert (paused.json["paused"], paused.json["note"]) == (True, "unpaid")
    held = await api.submit(keys={"customer": "a"})
    free = await api.submit(keys={"customer": "b"})
    assert [str(job.job_id) for job in await worker.take()] == [free]
    why = await api.get(f"/v1/jobs/{held}/why")
    assert why["obstacles"][0]["class"] == "operator"
    assert why["explanation"].endswith(": unpaid")
    resumed = await api("POST", "/v1/limits/customer/a/resume")
    assert (resumed.json["paused"], resumed.json["rate"]) == (False, "100/s")
    assert [str(job.job_id) for job in await worker.take()] == [held]


async def test_customers_share_a_queue(api: Api) -> None:
    worker = await api.worker(slots=1)
    shared = await api("PATCH", "/v1/queues/default", {"fair_by": "customer"})
    assert shared.json["fair_by"] == "customer"
    weight = await api("PUT", "/v1/limits/customer/b", {"weight": 5})
    assert (weight.json["weight"], weight.json["concurrency"]) == (5, None)
    running = await api.submit(keys={"customer": "a"})
    await worker.take()
    jobs = [{"name": "t", "keys": {"customer": each}} for each in "aaab"]
    ids = (await api("POST", "/v1/jobs/batch", jobs)).json["ids"]
    await api.node.registry.complete(worker.id, [int(running)], [1], None, None)
    api.node.registry.grant(worker.id, 1)
    assert [str(job.job_id) for job in await worker.take()] == ids[3:]
    assert (await api("PATCH", "/v1/queues/default", {"fair_by": None})).json["fair_by"] is None


INVALID_REQUESTS = [
    ("PUT", "/v1/limits/customer", {}),
    ("PUT", "/v1/limits/customer", {"concurrency": 0}),
    ("PUT", "/v1/limits/customer", {"rate": "often"}),
    ("PUT", "/v1/limits/customer", {"rate": "1/31d"}),
    ("PUT", "/v1/limits/customer", {"burst": 5}),
    ("PUT", "/v1/limits/customer/a", {"weight": 0}),
    ("PUT", "/v1/limits/customer", {"concurrency": 1, "burst": 3}),
    ("PUT", "/v1/limits/customer/%20a", {"concurrency": 1}),
    ("POST", "/v1/jobs", {"name": "t", "costs": {"api": 3}}),
    ("POST", "/v1/jobs", {"name": "t", "keys": {"api": ""}}),
    ("POST", "/v1/jobs", {"name": "t", "keys": {"api": " x"}}),
    ("POST", "/v1/jobs", {"name": "t", "keys": {"api": "x"}, "costs": {"api": -1}}),
    ("POST", "/v1/jobs", {"name": "t", "keys": {f"k{n}": "x" for n in range(11)}}),
]


async def test_what_makes_no_sense_is_refused(api: Api) -> None:
    for method, path, body in INVALID_REQUESTS:
        refused = await api(method, path, body)
        assert refused.status == 422, (path, body)
        assert refused.code == "validation"
    assert (await api.get("/v1/limits"))["items"] == (await api.get("/v1/jobs"))["items"] == []


async def test_of_a_batch_only_the_job_with_wrong_keys_is_refused(api: Api) -> None:
    jobs = [{"name": "t", "keys": keys} for keys in ({"a": "x"}, {"a": "x "}, {"b": "y"})]
    answer = await api("POST", "/v1/jobs/batch", jobs)
    assert (answer.status, answer.json["errors"][0]["pointer"]) == (207, "/1/keys/a")
    keys = [(await api.get(f"/v1/jobs/{i}"))["keys"] for i in answer.json["ids"] if i]
    assert keys == [{"a": "x"}, {"b": "y"}]


async def test_keys_of_a_homogeneous_batch_are_preserved(api: Api) -> None:
    """The log stores such keys as columns, unless a job has other key names or a higher cost."""
    alike = [{"name": "send", "keys": {"b": f"{n}", "a": "x"}} for n in range(3)]
    other = {"name": "send", "keys": {"a": "x"}, "costs": {"a": 7}}
    for batch in (alike, [*alike, other], [*alike, {"name": "send"}]):
        ids = (await api("POST", "/v1/jobs/batch", batch)).json["ids"]
        keys = [(await api.get(f"/v1/jobs/{i}")).get("keys") for i in ids]
        assert [each or None for each in keys] == [each.get("keys") for each in batch]
