"""Tests the limit on how deeply a request body may be nested."""

import pytest
from api_fakes import Api


@pytest.mark.parametrize("levels", [850, 100_000])  # Python versions differ in their limits
async def test_a_body_that_is_nested_too_deeply_is_refused(api: Api, levels: int) -> None:
    await api.bury(payload={"a": 1})
    arrays, objects = b"[" * levels, b'{"a":' * levels
    for path, body in (
        ("jobs", b'{"name":"t","payload":%b%b}' % (arrays, b"]" * levels)),
        ("dlq/replay", b'{"all":true,"payload_merge":%b1%b}' % (objects, b"}" * levels)),
        ("jobs", b'{"name":"t","payload":%b' % arrays),
    )[: 3 if levels > 850 else 2]:
        answer = await api("POST", f"/v1/{path}", body)
        assert (answer.status, answer.code) == (422, "validation"), path
