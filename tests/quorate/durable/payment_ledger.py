"""A payment provider that deduplicates by key, and the record that it keeps of each order.

The record has the provider's ledger, the operator's requests, and how far the application's own
code has come. Nothing in it is read from a node or a worker.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

from quorate import NonRetryable, current

WAITING_S = 0.3  # A call that has lasted this long was not refused.
PLAIN_REFUSAL_S = 1.0  # But in a plain function, a refusal first waits this long for other threads.


class Expired(NonRetryable):
    """The coupon of an order is not valid."""


class Invalid(NonRetryable):
    """`Expired`, after a release has renamed it."""


class ChargeCode(NamedTuple):
    """How a release makes the charge. `names` has the step's name and its declared old names."""

    names: tuple[str, ...]
    has_undo: bool
    is_renamed: bool = False


class Charged(NamedTuple):
    charge: int
    code: ChargeCode


class Tried(NamedTuple):
    """A step has asked for a charge, which may be one that the provider has made before."""

    charge: int
    code: ChargeCode


class Killed(NamedTuple):
    """A worker was killed while a step was waiting for the provider's answer."""

    kind: str


class Answered(NamedTuple):
    """A step has received the receipt of a charge."""

    charge: int


class Refunded(NamedTuple):
    charge: int


class Confirmed(NamedTuple):
    """An undo has received the answer to its refund."""

    charge: int


class Shipped(NamedTuple):
    address: str


class Priced(NamedTuple):
    """The arguments that a step has sent to the provider."""

    cents: int
    reference: str


class Reached(NamedTuple):
    """The code has begun or passed the statement at this place."""

    place: int
    has_passed: bool


class Raised(NamedTuple):
    """The statement at this place has raised an error that the code does not handle."""

    place: int
    error: str
    may_fail: bool  # False for a bug in a task that has `on_error="stop"`.


class Requested(NamedTuple):
    """A command of the operator that the cluster has accepted, and what the manual says it does."""

    command: str
    cancels: bool = False
    restarts: bool = False  # An order that has ended runs again.
    replaces_job: bool = False
    rewinds: bool = False  # The job may leave out, or run again, what it had passed.
    repeats_charge: bool = False
    gives_up_refund: bool = False
    changes_arguments: bool = False


class Previewed(NamedTuple):
    """What the preview of an accepted command says about the charge. `action` may be empty."""

    action: str
    is_marked: bool
    key_may_change: bool = False


LedgerEntry = Charged | Tried | Answered | Refunded | Confirmed | Shipped | Priced
Entry = LedgerEntry | Killed | Reached | Raised | Requested | Previewed


@dataclass(eq=False)
class Order:
    """An order as the provider knows it. Its async methods are the bodies of the steps."""

    number: int
    newest_release: int  # when the order was placed
    has_bad_coupon: bool
    answer_s: float  # from an effect until its answer
    timeouts: Counter[str]  # This many calls of each kind time out after their effect.
    job_id: str = ""
    record: list[Entry] = field(default_factory=list)
    _charges: dict[str, int] = field(default_factory=dict)
    _refund_keys: set[str] = field(default_factory=set)
    _shipment_keys: set[str] = field(default_factory=set)

    # -- steps -------------------------------------------------------------------------------------

    async def quote(self, cents: int, reference: object) -> None:
        self.record.append(Priced(cents, str(reference)))

    async def charge(
        self, place: int, cents: int, reference: object, code: ChargeCode, key: str = ""
    ) -> int:
        key = key or current().step_key
        self.record.append(Priced(cents, str(reference)))
        if key not in self._charges:
            self._charges[key] = len(self._charges) + 1
            self.record.append(Charged(self._charges[key], code))
        self.record.append(Tried(self._charges[key], code))
        await self._answer("charge", place)
        self.record.append(Answered(self._charges[key]))
        return self._charges[key]

    async def refund(self, charge: int, key: str = "") -> None:
        key = key or current().step_key
        if key not in self._refund_keys:
            self._refund_keys.add(key)
            self.record.append(Refunded(charge))
        await self._answer("refund", place=0)
        self.record.append(Confirmed(charge))

    async def ship(self, place: int, address: str) -> None:
        if address == "nowhere":
            raise NonRetryable("no such address")
        key = current().step_key
        if key not in self._shipment_keys:
            self._shipment_keys.add(key)
            self.record.append(Shipped(address))
        await self._answer("ship", place)

    async def redeem(self, error: type[Exception]) -> None:
        if self.has_bad_coupon:
            raise error("the coupon is not valid")

    async def note(self, first_release: int = 0) -> None:
        """A step without an effect, which fails for the orders from before a release."""
        if self.newest_release < first_release:
            raise LookupError("the order lacks a field")

    async def _answer(self, kind: str, place: int) -> None:
        try:
            await asyncio.sleep(self.answer_s)
        except GeneratorExit:
            self.record.append(Killed(kind))
            raise
        if self.timeouts[kind] > 0:
            self.timeouts[kind] -= 1
            self.record.append(Reached(place, has_passed=False))
            raise TimeoutError(f"no answer to the {kind}")

    # -- what the code reports between steps -------------------------------------------------------

    def reject(self, place: int) -> None:
        """The code has decided to fail, and refunds before it raises."""
        self.record.append(Raised(place, "NonRetryable", may_fail=True))

    @contextmanager
    def step(self, place: int) -> Iterator[None]:
        with self.code(place):
            yield
        self.record.append(Reached(place, has_passed=True))

    @contextmanager
    def wait(self, place: int, is_plain: bool) -> Iterator[None]:
        began_s = time.monotonic()
        try:
            with self.step(place):
                yield
        except BaseException:
            lasted_s = time.monotonic() - began_s
            if is_plain and lasted_s >= PLAIN_REFUSAL_S:
                lasted_s -= PLAIN_REFUSAL_S
            if lasted_s > WAITING_S:
                self.record.append(Reached(place, has_passed=False))
            raise

    @contextmanager
    def code(self, place: int, *, may_fail: bool = True) -> Iterator[None]:
        try:
            yield
        except (LookupError, NonRetryable, TimeoutError, ZeroDivisionError) as error:
            self.record.append(Raised(place, type(error).__name__, may_fail))
            raise
