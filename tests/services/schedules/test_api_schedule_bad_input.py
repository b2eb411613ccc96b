"""Tests that an invalid schedule is refused with the name of the field and a hint for the fix."""

import pytest

CRON = {"name": "t", "schedule": "*/5 * * * *"}
EVERY = {"name": "t", "every_seconds": 60}
MONTHLY = {"name": "t", "schedule": "0 12 1 * *"}  # rare, so proving that it never runs is quick
NEW_YEAR, LATER, PAST = "2027-01-01T00:00:00Z", "2027-06-01T00:00:00Z", "2026-01-01T00:00:00Z"


def window(start, end, **more):
    return {"from": start, "to": end, **more}


BAD = [
    # triggers
    ({"name": "t"}, "/schedule", "exactly one of schedule, every_seconds, at and any_of"),
    ({**CRON, "every_seconds": 5}, "/every_seconds", "exactly one"),
    ({**CRON, "at": [NEW_YEAR]}, "/at", "exactly one"),
    ({**CRON, "any_of": [{"schedule": "@daily"}]}, "/any_of", "exactly one"),
    ({**CRON, "anchor": NEW_YEAR}, "/anchor", "only to an interval"),
    ({"name": "t", "any_of": [{"at": [NEW_YEAR]}], "anchor": PAST}, "/anchor", "inside any_of"),
    ({"name": "t", "any_of": []}, "/any_of", "length >= 1"),
    ({"name": "t", "any_of": [{}]}, "/any_of/0", "exactly one"),
    ({"name": "t", "any_of": [{"schedule": "@daily", "every_seconds": 5}]}, "/any_of/0", "exactly"),
    ({"name": "t", "any_of": [{"schedule": "@daily", "anchor": PAST}]}, "/any_of/0/anchor", "only"),
    ({"name": "t", "any_of": [{"cron": "@daily"}]}, "/any_of/0/cron", "no field"),
    ({**CRON, "except": [{"every_seconds": 1, "at": [LATER]}]}, "/except/0", "exactly one"),
    # cron
    ({"name": "t", "schedule": "0 0 31 4 *"}, "/schedule", "never fires"),
    ({"name": "t", "schedule": "0 0 30 2 *"}, "/schedule", "never fires"),
    ({"name": "t", "schedule": "every day"}, "/schedule", ""),
    ({"name": "t", "schedule": "61 * * * *"}, "/schedule", "minute"),
    ({"name": "t", "schedule": ""}, "/schedule", ""),
    ({"name": "t", "schedule": "R * * * *"}, "/schedule", ""),
    ({"name": "t", "schedule": "*" * 10_000}, "/schedule", "10000 characters"),
    ({"name": "t", "schedule": "1," * 5_000 + " * * * *"}, "/schedule", "characters"),
    ({"name": "t", "any_of": [{"schedule": "@daily"}, {"schedule": "* * *"}]},
     "/any_of/1/schedule", ""),
    ({**CRON, "except": [{"schedule": "nope"}]}, "/except/0/schedule", ""),
    ({**MONTHLY, "except": [{"schedule": "* * * * *"}]}, "/except", "never"),
    # intervals and timestamps
    ({"name": "t", "every_seconds": 0}, "/every_seconds", ">= 0.1"),
    ({"name": "t", "every_seconds": -5}, "/every_seconds", ">= 0.1"),
    ({"name": "t", "every_seconds": 1e300}, "/every_seconds", "<="),
    ({"name": "t", "every_seconds": "5m"}, "/every_seconds", "float"),
    ({"name": "t", "at": [PAST]}, "/at/0", "give a future time"),
    ({"name": "t", "at": [NEW_YEAR, PAST]}, "/at/1", "has passed"),
    ({"name": "t", "at": []}, "/at", "length >= 1"),
    ({"name": "t", "at": ["2027-02-29T00:00:00Z"]}, "/at/0", "datetime"),
    ({"name": "t", "at": ["2027-01-01T00:00:00"]}, "/at/0", "timezone"),
    ({"name": "t", "at": ["1969-01-01T00:00:00Z"]}, "/at/0", "before 1970"),
    ({"name": "t", "at": ["9999-12-31T23:59:59-23:59"]}, "/at/0", "before 9989-09-01"),
    ({**CRON, "end_at": "9999-12-31T23:59:59-23:59"}, "/end_at", "beyond"),
    ({**EVERY, "anchor": "9999-12-31T23:59:59Z"}, "/anchor", "beyond"),
    ({**CRON, "blackouts": [window(LATER, "9999-12-31T23:59:59Z")]}, "/blackouts/0/to", "beyond"),
    # zones and clock changes
    ({**CRON, "timezone": "Europe/Belrin"}, "/timezone", "Europe/Berlin"),
    ({**CRON, "timezone": "../../etc/passwd"}, "/timezone", ""),
    ({**CRON, "timezone": ""}, "/timezone", ""),
    ({**CRON, "timezone": "x" * 10_000}, "/timezone", ""),
    ({**CRON, "dst": {"gap": "jump"}}, "/dst/gap", "run, shift, skip"),
    ({**CRON, "dst": {"overlap": "skip"}}, "/dst/overlap", "both, first, second"),
    # policies
    ({**CRON, "overlap": "forbid"}, "/overlap", "buffer_one"),
    ({**CRON, "catchup": "none"}, "/catchup", "all, one, skip"),
    ({**CRON, "catchup_max_runs": 0}, "/catchup_max_runs", ">= 1"),
    ({**CRON, "catchup_window_seconds": 0}, "/catchup_window_seconds", "> 0"),
    ({**CRON, "on_holiday": "skip"}, "/on_holiday", "needs calendars"),
    ({**CRON, "on_holiday": "work"}, "/on_holiday", "previous"),
    ({**CRON, "calendars": ["nowhere"]}, "/calendars/0", "nowhere"),
    ({**CRON, "max_executions": 0}, "/max_executions", ">= 1"),
    ({**CRON, "jitter_seconds": -1}, "/jitter_seconds", ">= 0"),
    # windows, blackouts, bounds
    ({**CRON, "windows": "peak"}, "/windows", "off_peak"),
    ({**CRON, "windows": []}, "/windows", "length >= 1"),
    ({**CRON, "windows": [window("22:00", "25:00")]}, "/windows/0/to", "not a time of day"),
    ({**CRON, "windows": [window("7pm", "21:00")]}, "/windows/0/from", "not a time of day"),
    ({**CRON, "windows": [window("10:00", "10:00")]}, "/windows/0/to", "10:00 is empty"),
    ({**CRON, "windows": [window("24:00", "10:00")]}, "/windows/0/from", "00:00"),
    ({**CRON, "windows": [window("1:00", "2:00", weekdays=["mo"])]},
     "/windows/0/weekdays/0", "fri"),
    ({**CRON, "windows": [window("1:00", "2:00", weekdays=[])]}, "/windows/0/weekdays", "length"),
    ({**MONTHLY, "windows": "off_peak", "outside_window": "skip"},
     "/windows", "never"),
    ({**MONTHLY, "windows": [window("1:00", "2:00")], "blackouts": [window("0:00", "24:00")]},
     "/blackouts", "never"),
    ({**CRON, "blackouts": [window(NEW_YEAR, PAST)]}, "/blackouts/0/to", "come after"),
    ({**CRON, "blackouts": [window(NEW_YEAR, "12:00")]}, "/blackouts/0/to", "neither"),
    ({**CRON, "blackouts": [window("noon", "12:00")]}, "/blackouts/0/from", "neither"),
    ({**CRON, "blackouts": [window(PAST, LATER, weekdays=["mon"])]}, "/blackouts/0/weekdays", "by"),
    ({**CRON, "start_at": LATER, "end_at": NEW_YEAR}, "/end_at", "come after start_at"),
    ({**CRON, "end_at": PAST}, "/end_at", "give a future end_at"),
    ({"name": "t", "schedule": "0 0 25 12 *", "start_at": NEW_YEAR, "end_at": LATER},
     "/end_at", "never"),
    # the job
    ({"schedule": "* * * * *"}, "/name", "required"),
    ({**CRON, "id": "42"}, "/id", ""),
    ({**CRON, "id": "s42"}, "/id", ""),
    ({**CRON, "id": "a/b"}, "/id", "letters"),
    ({**CRON, "id": ""}, "/id", ""),
    ({**CRON, "unique_key": "k"}, "/unique_key", "no field"),
    ({**CRON, "note": "x" * 2_000}, "/note", "length"),
    ({**CRON, "note": "why", "paused": False}, "/note", "paused"),
    ({**CRON, "note": "why"}, "/note", "paused"),
    ({**EVERY, "timeout_seconds": 0}, "/timeout_seconds", "> 0"),
]  # fmt: skip


@pytest.mark.parametrize("part", range(2))
async def test_bad_schedules_are_refused_with_field_and_reason(api, part):
    for body, pointer, text in BAD[part::2]:
        answer = await api("POST", "/v1/schedules", body)
        assert answer.status == 422, body
        assert (answer.code, answer.pointer) == ("validation", pointer), body
        assert text in answer.json["detail"]
        assert len(answer.json["detail"]) < 600
    assert (await api.get("/v1/schedules"))["items"] == []


@pytest.mark.parametrize("way", ["PUT", "preview", "diff", "PATCH"])
async def test_every_route_refuses_the_same_input(api, way):
    await api("POST", "/v1/schedules", {**CRON, "id": "x"})
    method, path = {
        "PUT": ("PUT", "/v1/schedules/x"),
        "preview": ("POST", "/v1/schedules/preview"),
        "diff": ("POST", "/v1/schedules/x/diff"),
        "PATCH": ("PATCH", "/v1/schedules/x"),
    }[way]
    for change, pointer in (
        ({"timezone": "Europe/Belrin"}, "/timezone"),
        ({"overlap": "forbid"}, "/overlap"),
        ({"schedule": "0 0 31 4 *"}, "/schedule"),
        ({"windows": [window("10:00", "10:00")]}, "/windows/0/to"),
        ({"crom": "@daily"}, "/crom"),
    ):
        body = change if way in ("diff", "PATCH") else {**CRON, **change}
        answer = await api(method, path, body)
        assert (answer.status, answer.pointer) == (422, pointer)
    assert (await api.get("/v1/schedules/x"))["version"] == 1


async def test_job_routes_refuse_invalid_timing_fields(api):
    for body, pointer in (
        ({"name": "t", "timezone": "UTC"}, "/timezone"),
        ({**CRON, "timezone": "Nowhere"}, "/timezone"),
        ({**CRON, "delay_seconds": 5}, "/delay_seconds"),
        ({**CRON, "unique_key": "k"}, "/unique_key"),
        ({"name": "t", "run_at": "9999-12-31T23:59:59-23:59"}, "/run_at"),
        ({"name": "t", "expires_at": "9999-12-31T23:59:59-23:59"}, "/expires_at"),
    ):
        answer = await api("POST", "/v1/jobs", body)
        assert (answer.status, answer.pointer) == (422, pointer)
    lab = await api("POST", "/jobs", {"job_type": "x", "cron_expression": "0 0 31 4 *"})
    assert (lab.status, lab.pointer) == (422, "/cron_expression")


async def test_a_bad_id_in_the_address_is_answered_with_the_rule(api):
    answer = await api("PUT", "/v1/schedules/with%20space", CRON)
    assert (answer.status, answer.pointer) == (422, "/id")
    assert "write 1 to 128 letters" in answer.json["detail"]
