"""The cached lookup of a declared key limit equals the complete one, and is seldom repeated."""

import random
from unittest.mock import patch

from cluster.machine.stored.limits.rows import Limit, LimitSubject
from cluster.machine.stored.limits.tables.limits import Limits, scoped_name

SCOPED = scoped_name("customer", "shop")


def test_the_values_of_a_key_share_one_lookup() -> None:
    limits = Limits()
    declared = Limit("key", SCOPED, concurrency=5)
    limits.set_in_code({declared.subject: declared})
    limits.put(Limit("key", "customer", "vip", concurrency=50))
    with patch.object(limits, "as_in_code", wraps=limits.as_in_code) as as_in_code:
        found = {limits.of_key(LimitSubject("key", SCOPED, str(value))) for value in range(100)}
    assert found == {declared}
    assert as_in_code.call_count == 1


def test_the_cache_follows_declarations_overrides_and_lowered_limits() -> None:
    rng = random.Random(0)
    limits = Limits()
    subjects = [LimitSubject("key", name, v) for name in (SCOPED, f"red.{SCOPED}") for v in "abc"]
    for _ in range(500):
        change = rng.choice(("declare", "override", "lower"))
        if change == "declare":
            values = rng.sample(("", "a", "b"), rng.randint(1, 3))
            rows = [Limit("key", SCOPED, each, concurrency=rng.randint(2, 9)) for each in values]
            limits.set_in_code({row.subject: row for row in rows})
        elif change == "override":
            name = rng.choice(("customer", "red.customer"))
            limits.put(Limit("key", name, rng.choice(("", "b")), concurrency=rng.choice((0, 0, 7))))
        else:
            subject = rng.choice(subjects)
            limits.set_current(subject, None if subject in limits.lowered else 1)
        for subject in rng.sample(subjects, len(subjects)):
            assert limits.of_key(subject) == limits.of_scoped(subject)
