"""Tests that `fast_zlib` and the standard zlib are compatible, because stored data has both."""

import zlib
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.utils import fast_zlib


@given(st.binary(max_size=20_000), st.integers(0, (1 << 32) - 1))
def test_zlib_agrees(data: bytes, before: int) -> None:
    assert fast_zlib.crc32(data, before) == zlib.crc32(data, before)
    assert zlib.decompress(fast_zlib.compress(data, 1)) == data
    assert fast_zlib.decompress(zlib.compress(data, 1)) == data


@pytest.mark.parametrize("decompress", [zlib.decompress, fast_zlib.decompress])
def test_damage_is_the_same_error(decompress: Callable[[bytes], bytes]) -> None:
    whole = zlib.compress(b"abc" * 1000, 1)
    for damaged in (b"", b"xx", whole[:-3], whole[:-1] + b"\0", whole[:12] + b"\0" + whole[13:]):
        with pytest.raises(zlib.error):
            decompress(damaged)
