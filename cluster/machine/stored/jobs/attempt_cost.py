"""The resources that an attempt uses, and its cost by the hourly price in its worker's labels."""

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import NamedTuple

from msgspec import Struct

from quorate.wire.parsing.worker_price_label import (
    PREEMPTIBLE_LABEL,
    PRICE_LABEL,
    REGULAR_PRICE,
    parse_price_micros,
)

PER_MICRO = 1_000_000  # a short job costs less than a millionth of a currency unit
HOUR_MS = 3_600_000
PAID_MAX = 2**62


class Spent(Struct, array_like=True, frozen=True, gc=False):
    """A cost in units of 10**-12 of the currency. `wasted` is the part of `paid` for failed or lost
    attempts. `off_peak` and `preemptible` are the savings of such workers against the regular
    price."""

    paid: int = 0
    wasted: int = 0
    off_peak: int = 0
    preemptible: int = 0

    def __add__(self, other: Spent) -> Spent:
        return Spent(
            min(self.paid + other.paid, PAID_MAX),
            min(self.wasted + other.wasted, PAID_MAX),
            min(self.off_peak + other.off_peak, PAID_MAX),
            min(self.preemptible + other.preemptible, PAID_MAX),
        )


class Use(Struct, array_like=True, frozen=True, gc=False):
    """The resources that one attempt used. 0 means unknown.

    From level 19 on, `unlisted_ms` is time that neither the job's list of attempts nor its other
    uses show: the duration of this attempt if it `has_suspended`, the durations of attempts that
    the list has dropped, and the `correction_ms` of dropped uses. So it can be negative.
    """

    attempt: int
    cpu_us: int = 0
    memory_bytes: int = 0  # peak memory
    slotless_ms: int = 0  # time without a slot, which is not charged
    killed_children: bool = False  # The function returned, but its processes could not finish.
    read_public_id: bool = False
    saw_stop: bool = False  # The function returned after it had seen its stop.
    unlisted_ms: int = 0
    has_suspended: bool = False

    @property
    def has_only_times(self) -> bool:
        has_facts = self.killed_children or self.read_public_id or self.saw_stop
        return not (self.cpu_us or self.memory_bytes or has_facts)


def correction_ms(uses: Iterable[Use]) -> int:
    """Return by how much a job's worker time differs from the durations of its listed attempts
    and of the attempt that it ended in."""
    return sum([use.unlisted_ms - use.slotless_ms for use in uses])


class WorkerPrice(NamedTuple):
    """A worker's price. `micros` is the hourly price of all `slots`, in millionths."""

    micros: int
    saved: int
    is_preemptible: bool
    slots: int

    def spent(self, duration_ms: int, *, is_wasted: bool = False) -> Spent:
        duration_ms = max(duration_ms, 0)  # clocks may have been set back
        paid, saved = (
            self._slot_cost(self.micros, duration_ms),
            self._slot_cost(self.saved, duration_ms),
        )
        return Spent(
            paid,
            paid if is_wasted else 0,
            0 if self.is_preemptible else saved,
            saved if self.is_preemptible else 0,
        )

    def _slot_cost(self, micros: int, duration_ms: int) -> int:
        return min(micros * PER_MICRO * duration_ms // (HOUR_MS * self.slots), PAID_MAX)


def has_preemptible_label(labels: Mapping[str, str]) -> bool:
    return labels.get(PREEMPTIBLE_LABEL) == "true"


def price_of(labels: Mapping[str, str], slots: int) -> WorkerPrice | None:
    """Return a worker's price from its labels, or None if it has none."""
    price = labels.get(PRICE_LABEL)
    if price is None or not slots:
        return None
    return _rate(price, labels.get(REGULAR_PRICE, ""), has_preemptible_label(labels), slots)


@lru_cache(maxsize=1_000)
def _rate(price: str, regular: str, is_preemptible: bool, slots: int) -> WorkerPrice | None:
    """Parse the price labels. The result is cached, so equal workers share it."""
    micros = parse_price_micros(price)
    if micros is None:
        return None  # not a price: the user has another use for this label
    return WorkerPrice(
        micros, max((parse_price_micros(regular) or 0) - micros, 0), is_preemptible, slots
    )


def to_micros(amount: int) -> int:
    """Round an amount of `Spent` to millionths of the currency."""
    return (amount + PER_MICRO // 2) // PER_MICRO
