"""Tests placement: the resources and labels that a job requires of its worker."""

import pytest
from api_fakes import Api

LABELS = {"zone": "eu", "resource.gpu": "2"}


async def test_unmet_placement_is_reported_at_submission(api: Api) -> None:
    worker = await api.worker(labels=LABELS)
    wanted = {"name": "t", "resources": {"gpu": 4}, "prefers": {"zone": "us"}}
    answer = (await api("POST", "/v1/jobs", wanted)).json
    assert answer["reason"] == "no_worker"
    assert answer["placement"] == {
        "resources": {"gpu": 4.0}, "requires": {}, "avoids": {}, "prefers": {"zone": "us"},
        "unmet": "it needs 4 gpu, and no worker has more than 2",
    }  # fmt: skip
    jobs = [{"name": "t"}, wanted, wanted, {"name": "t", "requires": {"zone": "us"}}]
    batch = (await api("POST", "/v1/jobs/batch", jobs)).json
    assert len(batch["warnings"]) == 2
    assert "zone=us, and the available workers have zone=eu" in batch["warnings"][1]
    assert [str(job.job_id) for job in await worker.take()] == batch["ids"][:1]
    why = await api.get(f"/v1/jobs/{answer['id']}/why")
    assert why["obstacles"][0]["detail"] == answer["placement"]["unmet"]
    assert "resources" not in [each["gate"] for each in why["obstacles"]]
    held = (await api.get("/v1/jobs/held"))["items"]
    assert [(each["reason"], each["ready"]) for each in held] == [
        ("no_worker", 3),
        ("no_worker", 1),
    ]


@pytest.mark.parametrize(
    "needs",
    [
        {"keys": {"customer": "c1"}},
        {"keys": {"api": "a"}, "costs": {"api": 3}, "metadata": {"order": "1"}},
        {"resources": {"gpu": 1}, "requires": {"zone": "eu"}, "locks": ["ledger"]},
    ],
)
async def test_a_job_skipped_at_submission_keeps_its_requirements(
    api: Api, needs: dict[str, object]
) -> None:
    """It must match a job that is skipped later, so that its clone runs on the right worker."""
    first = await api.submit()
    job = {"name": "t", "depends_on": [first], **needs}
    ids = [(await api("POST", "/v1/jobs", job)).json["id"]]
    await api("POST", f"/v1/jobs/{first}/cancel")
    ids += [(await api("POST", "/v1/jobs", job)).json["id"]]
    ids += (await api("POST", "/v1/jobs/batch", [job] * 10)).json["ids"]
    skipped = [await api.get(f"/v1/jobs/{job_id}") for job_id in ids]
    clones = [(await api("POST", f"/v1/jobs/{job_id}/clone", {})).json for job_id in ids]
    assert {each["status"] for each in skipped} == {"skipped"}
    for jobs in (skipped, clones):
        told = [(each["keys"], each["placement"], each["metadata"]) for each in jobs]
        assert any(told[0]) and told == told[:1] * len(ids)


async def test_a_held_job_is_counted_once_if_nobody_serves_its_queue(api: Api) -> None:
    await api.submit(resources={"gpu": 1})
    held = (await api.get("/v1/jobs/held"))["items"]
    assert [(each["reason"], each["ready"]) for each in held] == [("no_worker", 1)]


async def test_a_job_that_waits_for_resources_shows_that_reason(api: Api) -> None:
    worker = await api.worker(labels=LABELS)
    first = await api.submit(resources={"gpu": 1.5})
    assert [str(job.job_id) for job in await worker.take()] == [first]
    second = await api.submit(resources={"gpu": 1}, keys={"customer": "a"})
    shown = await api.get(f"/v1/jobs/{second}")
    assert (shown["reason"], shown["placement"]["unmet"]) == ("resources", None)
    why = await api.get(f"/v1/jobs/{second}/why")
    assert (why["obstacles"][0]["gate"], why["obstacles"][0]["class"]) == ("resources", "passes")
    clone = (await api("POST", f"/v1/jobs/{second}/clone")).json
    assert (clone["keys"], clone["placement"]) == (shown["keys"], shown["placement"])
    changed = await api("PATCH", f"/v1/jobs/{second}", {"resources": {"gpu": 0.5}})
    assert changed.json["placement"]["resources"] == {"gpu": 0.5}
    assert changed.json["keys"] == {"customer": "a"}


@pytest.mark.parametrize(
    "fields",
    [
        {"resources": {"gpu": 0}},
        {"resources": {"gpu": "2"}},
        {"requires": {"zone": ""}},
        {"requires": {"zone": " eu"}},
        {"requires": {"zone": "eu"}, "avoids": {"zone": "eu"}},
        {"resources": {"gpu": 0.0001}},
    ],
)
async def test_what_makes_no_sense_is_refused(api: Api, fields: dict[str, object]) -> None:
    refused = await api("POST", "/v1/jobs", {"name": "t", **fields})
    assert (refused.status, refused.code) == (422, "validation")
