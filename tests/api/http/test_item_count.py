"""Tests that the items of a JSON body are counted in steps, before the body is decoded."""

import pytest

from cluster.clock import SystemClock
from cluster.machine.base.yielding_generators import run_to_end
from cluster.services.base import decoding
from cluster.services.base.decoding import BodyDecoder, field_over_limit, has_more_items
from cluster.services.base.errors import ProblemError
from quorate.wire.schedules import ScheduleRequest

ITEM = b'{"a":"b,c]\\"","d":[1,{"e":2}]}'


@pytest.mark.parametrize("before", [b" [", b'{ "jobs": ['])
def test_only_items_of_the_list_count(before: bytes) -> None:
    after = b"]" if before == b" [" else b"]}"
    assert not run_to_end(has_more_items(before + b" ,".join([ITEM] * 10) + after, 10))
    assert run_to_end(has_more_items(before + b" ,".join([ITEM] * 11) + after, 10))


@pytest.mark.parametrize("raw", [b"", b"[", b'["a', b'["a\\', b'["\\"', b"[1,2", b"7" * 99_999])
def test_counting_ends_on_truncated_input(raw: bytes) -> None:
    assert not run_to_end(has_more_items(raw, 10))


@pytest.mark.parametrize("part", [b"x", b"\\n", b"\\\\"])
def test_a_long_string_is_scanned_in_steps(part: bytes) -> None:
    raw = b'["' + b"," * 10 + part * (1 << 20) + b'"]'
    steps = sum(1 for _ in has_more_items(raw, 10))
    assert steps > len(raw) // (decoding.BYTES_AT_ONCE + 32_768)


FULL = b"[" + b"{}," * 50_000 + b"{}]"
CROWDS = [
    (b'{"name":"t","payload":%s}' % FULL, None),  # the items of a payload are not limited
    (b'{"name":"t","payload":{"any_of":%s}}' % FULL, None),
    (b'{"payload":%s,"any_of":[{}]}' % FULL, None),
    (b'{"name":"t","any_of":%s}' % FULL, "any_of"),
    (b'{"name":"t","any\\u005fof" : %s}' % FULL, "any_of"),
    (b'{"payload":{"a":1},"any_of":%s}' % FULL, "any_of"),
    (b'{"name":"a,b",' + b'"name":"t",' * 50_000 + b'"any_of":[]}', ""),
    (b"[%s]" % FULL, None),
    (b'{"\\ud800":%s' % FULL, None),
]


@pytest.mark.parametrize(("raw", "name"), CROWDS, ids=range(len(CROWDS)))
def test_a_field_with_too_many_items_is_found_without_decoding(
    raw: bytes, name: str | None
) -> None:
    assert run_to_end(field_over_limit(raw, {"any_of": 20})) == name


def test_scanning_stops_at_the_decoders_depth_limit() -> None:
    raw = b'{"a":' * 200_000 + b"," * 10
    assert sum(1 for _ in has_more_items(raw, 10)) == sum(1 for _ in field_over_limit(raw, {})) == 1


async def test_far_too_many_items_are_refused_like_a_few_too_many() -> None:
    read = BodyDecoder(ScheduleRequest, False).read
    for count, told in ((21, "length <= 20"), (50_000, "at most 20 items")):
        raw = b'{"name":"t","any_of":[' + b",".join([b"{}"] * count) + b"]}"
        with pytest.raises(ProblemError, match=told) as refused:
            await read(raw, None, SystemClock())
        assert refused.value.pointer == "/any_of"
    with pytest.raises(ProblemError, match="at most 1,000 fields"):
        await read(b'{"name":"t"' + b',"name":"t"' * 50_000 + b"}", None, SystemClock())
