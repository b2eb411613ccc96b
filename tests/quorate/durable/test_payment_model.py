"""Judges random histories of a shop by the ledger of its payment provider.

**Each order is charged at most once unless the operator asked to repeat the step, and is refunded
exactly if it was charged and then really failed or was cancelled.**

* The operator asks to repeat the charge with `--from` at or before it, with a clone that does not
  take it over, with `--accept-changes` after a rename, and by rerunning a workflow step by name.
  So does whoever restarts an order that was refunded, cancelled or purged, or goes ahead
  although the preview says that the new job of a call may get other keys.
* An order has really failed if its code raised an error at the furthest point that the order had
  reached. An error before that point comes from changed code. Under `on_error="stop"`, a bug is no
  failure anywhere. An order has also failed if its customer withdraws at a wait that it began at
  its furthest point, and it was not shipped since. Meanwhile, a release without that wait may have
  run added work further down.
* A refund is due if the charge ran with an undo, unless the operator has given it up with
  `--no-clean-up`, `--accept-changes`, `--failed-steps keep --from` or a purge.
* No order is shipped for a refunded charge, and the provider always gets the same arguments for it.

Quorate does not keep that sentence in three cases, which the audit excuses:

* Every try of the charge times out after its effect. An undo takes the step's result, and there is
  none. The job is a dead letter, whose retry gets the receipt with the same key.
* A worker is killed during the first try of a charge without an undo, and the next release gives
  that step another name without a declaration. Only a write before every step could tell that the
  old step has begun. A step with `ctx.renamed` has such a write, until its job is restarted.
* A try of the charge fails, and the step completes after a rename. `--from` then keeps the old key.
  The preview says so and asks, and an operator who goes ahead treats the charge as standing.

The histories use each `Style` of payment, and end with a scheduled fan-out (`payment_billing`).
`payment_previews` has the two invariants for the previews of all repairs.

A failure prints the order's record, the source of each release, and the history.
"""

import pytest

from tests.nightly import first
from tests.quorate.durable.payment_billing import Billing
from tests.quorate.durable.payment_code import TRIES
from tests.quorate.durable.payment_histories import SETTINGS, Shop
from tests.quorate.durable.payment_ledger import (
    Answered,
    ChargeCode,
    Charged,
    Confirmed,
    Entry,
    Killed,
    Previewed,
    Priced,
    Raised,
    Reached,
    Refunded,
    Requested,
    Shipped,
    Tried,
)
from tests.quorate.durable.payment_operator import UNFINISHED
from tests.quorate.durable.payment_previews import preview_faults
from tests.quorate.observed_nodes import ObservedCluster, simulation

# They have a replay with a merged payload, a lost undo, a renamed exception, and a patched charge.
# The last four have charges that a kill cuts short, and calls that are retried by hand.
# In 1263, a worker is killed at the start of a last attempt.
# 8 and 10 refund by hand, 50 and 83 have random keys, and 68 calls a task.
# In 378, three releases give one call three different names. 411 restores a cancelled caller.
# In 1027, a release with an undeclared rename follows the retry of a call.
# In 2184, a new job repeats a cancelled call whose charge has a random key.
# In 25, such a job takes the new branch of a patch, and so charges with another key.
# In 560, a call is cancelled while it runs. In 846, a key outlasts `--from` after a rename.
TELLING_SEEDS = [0, 5, 8, 10, 25, 36, 50, 68, 83, 378, 411, 1027, 1263]
TELLING_SEEDS += [2033, 2069, 2077, 2184, 2381, 560, 846]
SEEDS = dict.fromkeys([*TELLING_SEEDS, *range(3_000)])


class Audit:
    """Reads the record of one order from its beginning, and collects its faults."""

    def __init__(self) -> None:
        self.faults: list[str] = []
        self._may_charge = True
        self._standing: set[int] = set()  # The charges that are not refunded.
        self._unconfirmed: set[int] = set()  # Their refunds have got no answer.
        self._is_refunded = False  # since the order was last started
        self._owed: int | None = None  # The charge to refund if the order fails.
        self._unanswered = 0  # tries of the charge since the last receipt or restart
        self._last_code = ChargeCode((), has_undo=False)
        self._is_untraced = False  # Nothing was saved before or after the last try.
        self._progress = (0, False)
        self._failed_at: int | None = None
        self._waits: set[int] = set()  # Begun at the furthest point, since any shipment.
        self._is_cancelled = False
        self._is_restarted = False
        self._price: Priced | None = None
        self._first_code = self._last_code  # of the latest charge
        self._renamed_charge: int | None = None  # It was tried again under a new name.
        self._asks_for_new_key = False

    def read(self, entry: Entry) -> None:  # noqa: PLR0912  (one case for each entry)
        match entry:
            case Charged(charge, code):
                self._charge(charge, code)
            case Tried(charge, code):
                self._owed = charge if code.has_undo else None
                self._unanswered += 1
                self._last_code = code
                is_renamed = code.is_renamed and code.names != self._first_code.names
                self._renamed_charge = charge if is_renamed else None
                self._is_untraced = False
            case Killed("charge"):
                code = self._last_code
                has_start = code.has_undo or (code.is_renamed and not self._is_restarted)
                self._is_untraced = self._unanswered == 1 and not has_start
            case Answered():
                self._unanswered = 0
            case Refunded(charge):
                self._refund(charge)
            case Confirmed(charge):
                self._unconfirmed.discard(charge)
                self._standing.discard(charge)
            case Shipped():
                self._require(bool(self._standing), "shipped although it is refunded")
                self._waits.clear()
            case Priced():
                self._require(self._price in (None, entry), "priced with other arguments")
                self._price = entry
            case Reached(place, has_passed):
                self._reach((place, has_passed))
            case Raised(place, _, may_fail):
                is_withdrawn = place - 1 in self._waits
                if may_fail and (is_withdrawn or (place, False) >= self._progress):
                    self._failed_at = place
            case Previewed(key_may_change=True):
                self._may_charge = True
            case Previewed("old_key", True) if self._asks_for_new_key and self._renamed_charge:
                self._standing.add(self._renamed_charge)
            case Requested():
                self._request(entry)

    def _require(self, condition: bool, fault: str) -> None:
        if not condition:
            self.faults.append(fault)

    def _reach(self, point: tuple[int, bool]) -> None:
        place, has_passed = point
        if not has_passed and point >= self._progress:
            self._waits.add(place)
        self._progress = max(self._progress, point)
        if self._failed_at is not None and (self._failed_at, True) <= point:
            self._failed_at = None

    def _charge(self, charge: int, code: ChargeCode) -> None:
        is_unknowable = self._is_untraced and {*code.names}.isdisjoint(self._last_code.names)
        self._require(self._may_charge or is_unknowable, "charged again without a request")
        self._may_charge = False
        self._first_code = code
        self._standing.add(charge)
        self._is_refunded = False

    def _refund(self, charge: int) -> None:
        has_reason = self._is_cancelled or self._failed_at is not None
        self._require(has_reason, "refunded although it has neither failed nor been cancelled")
        self._require(charge in self._standing, "refunded twice")
        self._standing.discard(charge)
        self._unconfirmed.add(charge)
        self._is_refunded = True

    def _request(self, request: Requested) -> None:
        self._asks_for_new_key = request.repeats_charge
        self._is_cancelled |= request.cancels
        self._is_restarted |= request.restarts
        if request.repeats_charge or (request.restarts and self._is_refunded):
            self._may_charge = True
        if request.repeats_charge or request.gives_up_refund:
            self._owed = None
        if request.gives_up_refund:
            self._standing |= self._unconfirmed
        if request.restarts and self._unanswered:
            self._owed = None
            self._unanswered = 0
        if request.replaces_job:
            self._is_cancelled = False
        if request.rewinds:
            self._progress = (0, False)
        if request.changes_arguments:
            self._price = None

    def close(self, status: str) -> None:
        if self._owed not in self._standing or self._unanswered >= TRIES:
            return
        detail = ", whose receipt never came" if self._unanswered else ""
        if status in UNFINISHED:
            self.faults.append(f"left waiting for its refund{detail}")
        elif status in ("failed", "cancelled"):
            self.faults.append(f"{status} without its refund{detail}")


def faults_of(record: list[Entry], status: str) -> list[str]:
    audit = Audit()
    for entry in record:
        audit.read(entry)
    audit.close(status)
    return audit.faults


CODE = ChargeCode(("charge",), has_undo=True)
PAID: list[Entry] = [Charged(1, CODE), Tried(1, CODE), Answered(1), Reached(300, has_passed=True)]
SHIPPED: list[Entry] = [*PAID, Shipped("home"), Reached(600, has_passed=True)]
REFUNDED: list[Entry] = [*PAID, Raised(600, "OSError", may_fail=True), Refunded(1), Confirmed(1)]
WITHDRAWN: list[Entry] = [Raised(501, "NonRetryable", may_fail=True), Refunded(1)]
RETRY = Requested("retry", restarts=True)
CANCEL = Requested("cancel", cancels=True)


@pytest.mark.parametrize(
    ("record", "status", "fault"),
    [
        (SHIPPED, "completed", ""),
        ([*REFUNDED, RETRY, Charged(2, CODE)], "completed", ""),
        ([*PAID, RETRY, Charged(2, CODE)], "completed", "charged again"),
        ([*SHIPPED, Raised(400, "OSError", may_fail=True), Refunded(1)], "failed", "neither"),
        ([*PAID, Raised(400, "OSError", may_fail=False), Refunded(1)], "failed", "neither"),
        ([*PAID, Reached(500, False), Reached(520, True), *WITHDRAWN], "failed", ""),
        ([*PAID, Reached(500, False), *SHIPPED[-2:], *WITHDRAWN], "failed", "neither"),
        ([*SHIPPED, Reached(500, False), *WITHDRAWN], "failed", "neither"),
        ([*PAID, CANCEL], "cancelled", "cancelled without its refund"),
        ([*PAID[:2], CANCEL], "cancelled", "cancelled without its refund"),
        ([*REFUNDED, RETRY, Shipped("home")], "completed", "shipped although"),
        ([*REFUNDED, RETRY, Refunded(1)], "failed", "refunded twice"),
        ([Priced(900, "a"), Priced(1200, "a")], "completed", "priced with other"),
    ],
)
def test_the_audit_finds_each_fault(record: list[Entry], status: str, fault: str) -> None:
    faults = faults_of(record, status)
    assert len(faults) == bool(fault)
    assert fault in "".join(faults)


@pytest.mark.parametrize(
    ("claim", "charge", "faults"),
    [
        (Previewed("old_key", is_marked=False), 1, []),
        (Previewed("new_key", is_marked=True), 2, []),
        (Previewed("kept", is_marked=False), 1, ["kept"]),
        (Previewed("old_key", is_marked=True), 2, ["old_key"]),
        (Previewed("new_key", is_marked=True), 1, ["new_key"]),
        (Previewed("new_key", is_marked=False), 2, ["mark"]),
    ],
)
def test_the_audit_finds_a_wrong_preview(claim: Previewed, charge: int, faults: list[str]) -> None:
    found = preview_faults([*PAID, RETRY, claim, Tried(charge, CODE)])
    assert [each.split()[-1] for each in found] == faults


# A simulated kill cannot close the coroutine of a job that has not begun.
@pytest.mark.oracle
@pytest.mark.in_ci
@pytest.mark.filterwarnings("ignore:coroutine 'AttemptTasks.* was never awaited")
@pytest.mark.parametrize("seed", first(len(TELLING_SEEDS), SEEDS))
@simulation(**SETTINGS)
async def test_a_history_of_payments(cluster: ObservedCluster, seed: int) -> None:
    shop = Shop(cluster, seed)
    faults = []
    try:
        await shop.play()
        billing = Billing(cluster, seed)
        await billing.play()
        for order in (*shop.statuses, *billing.orders.values()):
            found = preview_faults(order.record)
            if status := shop.statuses.get(order):
                found += faults_of(order.record, status)
            if found:
                faults += [f"order {order.number} was {each}" for each in dict.fromkeys(found)]
                print(f"order {order.number} is {status}:", *order.record, sep="\n    ")
        assert not faults, "; ".join(faults)
    except BaseException:
        print(*cluster.world.story, sep="\n")
        raise
