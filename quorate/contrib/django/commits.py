"""Does something when the transactions that are open here have committed."""

from __future__ import annotations

from collections.abc import Callable

from django.db import DEFAULT_DB_ALIAS, connections, transaction


def open_transactions() -> list[str]:
    """The databases in whose transaction the caller is. Those of Django's `TestCase` count only
    where there are no others, and then as one."""
    open_ones = [each for each in connections.all(initialized_only=True) if each.in_atomic_block]
    own = [
        each.alias
        for each in open_ones
        if any(not getattr(block, "_from_testcase", False) for block in each.atomic_blocks)
    ]
    of_tests = sorted((each.alias for each in open_ones), key=lambda name: name != DEFAULT_DB_ALIAS)
    return own or of_tests[:1]


def after_commit(aliases: list[str], do: Callable[[], None]) -> None:
    """When all of them have committed; never if one of them is rolled back."""
    left = set(aliases)

    def committed(alias: str) -> None:
        left.discard(alias)
        if not left:
            do()

    for alias in aliases:
        transaction.on_commit(lambda alias=alias: committed(alias), using=alias)
