"""Runs a callback after the caller's open Django transactions have committed."""

from __future__ import annotations

from collections.abc import Callable

from django.db import DEFAULT_DB_ALIAS, connections, transaction


def open_transactions() -> list[str]:
    """Returns the aliases of the databases with an open transaction. Transactions of Django's
    `TestCase` count only if there are no others, and then only one of them."""
    open_ones = [each for each in connections.all(initialized_only=True) if each.in_atomic_block]
    own = [
        each.alias
        for each in open_ones
        if any(not getattr(block, "_from_testcase", False) for block in each.atomic_blocks)
    ]
    of_tests = sorted((each.alias for each in open_ones), key=lambda name: name != DEFAULT_DB_ALIAS)
    return own or of_tests[:1]


def after_commit(aliases: list[str], do: Callable[[], None]) -> None:
    """Calls `do` once all these databases have committed, and never if one rolls back."""
    left = set(aliases)

    def committed(alias: str) -> None:
        left.discard(alias)
        if not left:
            do()

    for alias in aliases:
        transaction.on_commit(lambda alias=alias: committed(alias), using=alias)
