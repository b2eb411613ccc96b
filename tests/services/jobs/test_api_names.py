"""Tests that names may contain zero-width joiners only where a script or an emoji needs them."""

from urllib.parse import quote

import pytest

ZWNJ, ZWJ = "\u200c", "\u200d"
FAMILY = f"👩{ZWJ}👩{ZWJ}👧"
PERSIAN = f"می{ZWNJ}خواهم"
HINDI = f"रक्{ZWJ}षा"


@pytest.mark.parametrize("name", [FAMILY, PERSIAN, HINDI, f"❤\ufe0f{ZWJ}🔥 {FAMILY}"])
async def test_emoji_and_words_that_need_a_joiner_are_names(api, name):
    body = {"name": name, "queue": name, "tags": [name], "keys": {name: name}}
    made = await api("POST", "/v1/jobs", body)
    assert made.status == 201, made.json
    for field in ("name", "queue", "tag"):
        found = await api("GET", f"/v1/jobs?{field}={quote(name)}")
        assert [job["name"] for job in found.json["items"]] == [name], field
    one = await api("GET", f"/v1/queues/{quote(name)}")
    assert one.json["name"] == name
    many = await api("POST", "/v1/jobs/batch", [body, body])
    assert many.status == 201, many.json


@pytest.mark.parametrize(
    "name",
    [
        f"ma{ZWJ}il",
        f"caf{ZWNJ}é",
        f"é{ZWNJ}é",
        f"{PERSIAN}{ZWNJ}",
        f"{ZWJ}{FAMILY}",
        f"می{ZWNJ}{ZWNJ}خواهم",
        f"{FAMILY}{ZWJ} {FAMILY}",
        "می\u200bخواهم",
    ],
)
async def test_a_joiner_that_joins_nothing_is_refused(api, name):
    for body in ({"name": name}, {"name": "t", "tags": [name]}, {"name": "t", "keys": {"k": name}}):
        answer = await api("POST", "/v1/jobs", body)
        assert (answer.status, answer.code) == (422, "validation")
        assert "printable" in answer.json["detail"]
