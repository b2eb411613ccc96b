"""Tests that timestamps formatted from lookup tables match the output of `datetime`."""

import random
from datetime import UTC, datetime, timedelta

from cluster.services.base.times import time_text
from cluster.services.jobs.request_to_job_groups import INSTANT_MS_END

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def test_times_are_written_as_rfc_3339() -> None:
    rng = random.Random(1)
    moments = [1, 999, 1_000, 951_782_400_000, -1, INSTANT_MS_END - 1]
    moments += [rng.randrange(-(10**13), INSTANT_MS_END) for _ in range(2_000)]
    for epoch_ms in moments:
        moment = EPOCH + timedelta(milliseconds=epoch_ms)
        written = moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")
        assert time_text(epoch_ms) == written
    assert time_text(0) is None
