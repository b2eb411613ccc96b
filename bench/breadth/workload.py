"""How a workload is declared, and what it gets when it runs."""

import math
import reprlib
import secrets
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any


class Interface(StrEnum):
    ASYNC = "async"
    BLOCKING = "blocking"
    KIT = "kit"  # the blocking SDK under `eager`
    HTTP = "http"
    CLI = "cli"
    CELERY = "celery"


class Setup(StrEnum):
    NO_SERVER = "no-server"
    ONE_NODE = "one-node"
    THREE_NODES = "three-nodes"
    CELLS = "cells"  # two cells of one node; the programs know only the other cell's address
    POSTGRES = "postgres"  # one node, and a database whose outbox the worker relays
    OPERATOR_LIMIT = "operator-limit"  # one node, whose Python calls are counted
    DECLARED_LIMIT = "declared-limit"  # the same, but the application declares a key limit
    CELERY = "redis"

    @property
    def counts_calls(self) -> bool:
        return self in (Setup.OPERATOR_LIMIT, Setup.DECLARED_LIMIT)


SDK = (Interface.ASYNC, Interface.BLOCKING)
SDK_AND_KIT = (*SDK, Interface.KIT)
ASYNC_AND_KIT = (Interface.ASYNC, Interface.KIT)  # for features that only a task calls
KIT_SHARE = 0.4  # of a workload's operations; one process varies less than several
_OWN_SETUPS = {Interface.KIT: Setup.NO_SERVER, Interface.CELERY: Setup.CELERY}


@dataclass(frozen=True)
class Run:
    """One run of a workload, which performs `count` operations on an input of this `size`.

    `timed(units)` is the block whose cost is measured, and divided by `units`."""

    size: int
    count: int
    timed: Callable[[int], AbstractContextManager[None]]
    token: str = field(default_factory=lambda: f"r{secrets.token_hex(6)}")  # for unique names


Function = Callable[[Run, Any], Coroutine[Any, Any, None]]


@dataclass(frozen=True)
class Row:
    feature: str
    size: int
    interface: Interface
    setup: Setup
    unit: str
    count: int
    smallest_size: int  # for the warm-up
    function: Function
    needs: str  # a public name, such as `Context.streaming`, from the release that has the feature

    @property
    def name(self) -> str:
        return f"{self.feature}/{self.size}/{self.interface}/{self.setup}"


ROWS: dict[str, Row] = {}


def workload(
    feature: str,
    unit: str,
    counts: Mapping[int, int],
    interfaces: Sequence[Interface] = (Interface.ASYNC,),
    *,
    setup: Setup = Setup.ONE_NODE,
    also_on: Sequence[Setup] = (),
    needs: str = "",
) -> Callable[[Function], Function]:
    """Declares a workload. `counts` has the number of operations for each size of the input.

    Choose counts that take about 0.2 s. Only the first interface runs on the set-ups `also_on`."""
    places = [(interface, _OWN_SETUPS.get(interface, setup)) for interface in interfaces]
    places += [(interfaces[0], other) for other in also_on]

    def declare(function: Function) -> Function:
        for size, count in counts.items():
            for interface, place in places:
                runs = math.ceil(count * KIT_SHARE) if interface is Interface.KIT else count
                row = Row(feature, size, interface, place, unit, runs, min(counts), function, needs)
                assert row.name not in ROWS, f"{row.name} is declared twice"
                ROWS[row.name] = row
        return function

    return declare


class WrongOutcome(Exception):
    """The work that was timed had another result than it should have."""


def expect(actual: object, expected: object) -> None:
    if actual != expected:
        raise WrongOutcome(f"expected {reprlib.repr(expected)}, got {reprlib.repr(actual)}")
