"""Work that an application without a name has begun under an earlier release continues under a
name, or stops before an effect. It never repeats a step, and never gets a new key.

Each archive `asleep/RELEASE.tar.xz` is the folder that `shop_of_0_3.py` left under that release.
"""

import shutil
from json import loads
from pathlib import Path

import pytest
from shop_of_0_3 import LISTEN, Shop

from quorate.testing import local_node, replay_jobs

pytestmark = pytest.mark.counts_work

OUTCOMES = {
    "review": ["stopped"],  # Its saved result fits both members of its union.
    "review_plain": ["apologise", "completed"],
    "review_call": ["apologise", "completed"],
    "refund": ["refund", "failed"],
    "unlock": ["cancelled"],
    "price": ["Decimal('1.50')", "completed"],
    "load_flow": ["page", "undo", "failed"],
    "scale_flow": ["30", "completed"],
    "verdict_flow": ["Declined", "completed"],
}
# What differs because of what a release has stored.
DIFFERENCES = {
    "0.2.0": {},
    "0.3.0": {"review": ["apologise", "completed"]},  # It has saved the result's class.
    "0.4.0": {
        "load_flow": ["page", "completed"],  # The run has the failure rule `implicit`.
        "scale_flow": ["3", "completed"],  # The run does not pass `factor`, and keeps that binding.
    },
}


@pytest.mark.parametrize("release", DIFFERENCES)
async def test_the_work_continues_or_stops_before_an_effect(release: str, tmp_path: Path) -> None:
    shutil.unpack_archive(Path(__file__).with_name("asleep") / f"{release}.tar.xz", tmp_path)
    ids, expected = loads((tmp_path / "ids.json").read_text()), OUTCOMES | DIFFERENCES[release]
    async with local_node(tmp_path / "data", advertise=LISTEN) as url:
        shop = Shop(url, name="shop")
        await shop.app.client.upgrade()
        stopping = [each.name for each in await replay_jobs(shop.app) if each.verdict == "stops"]
        await shop.wake(ids)
        assert await shop.outcomes(ids) == {name: expected[name] for name in ids}
        await shop.app.close()
    assert stopping == ["review"] * (expected["review"] == ["stopped"])
