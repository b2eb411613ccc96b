"""Draws the jobs of one seed. Each is correct under the manual's rules for locks and undos."""

from random import Random
from typing import Literal, NamedTuple

from msgspec import Struct

type Style = Literal["async", "plain"]

STYLES: tuple[Style, ...] = ("async", "plain")
# A gate stays closed until the workload opens it.
GATES = ("question", "event", "message", "retry_later", "breaker")
# These waits end by themselves. With `timeout`, a step outlasts its attempt.
PAUSES = ("sleep", "backoff", "timeout")
# A function releases its locks in these waits. It keeps them during a called job's `RetryLater`.
RELEASING = ("event", "message", "retry_later")
# A task without steps can wait in these ways.
WITHOUT_STEPS = ("backoff", "retry_later", "breaker")
LONG_SLEEP_S = 7_200  # A cancellation ends a call that sleeps for more than an hour.
SHORT_S = (0.2, 1.5, 5.0)


class Pace(NamedTuple):
    """The durations of a run, in seconds."""

    long_s: float  # the longest wait
    spread_s: float  # Jobs are submitted within this time.
    patience_s: float  # for a refund, an explanation, a free slot, or a worker's exit
    sweep_s: float  # between two rounds of `why`


class Wait(Struct, frozen=True):
    """`callees` has the style of each called job between the function and the wait."""

    name: str
    kind: str
    seconds: float
    callees: tuple[Style, ...] = ()

    @property
    def is_endless(self) -> bool:
        """Whether a cancellation ends a call that waits here, instead of letting it finish."""
        return self.kind in GATES or self.seconds == LONG_SLEEP_S


class Deposit(Struct, frozen=True, tag=True):
    """Reads a balance and writes it back. It may wait `before` the read and `between` the two."""

    name: str
    start_s: float
    style: Style
    account: str
    guard: Literal["locks", "app.lock", "key"]
    has_steps: bool
    priority: int = 5
    before: Wait | None = None
    between: Wait | None = None
    cancel_after_s: float | None = None

    @property
    def waits(self) -> list[Wait]:
        return [*filter(None, (self.before, self.between))]


class Order(Struct, frozen=True, tag=True):
    """Charges a customer, and then ships. Both have an undo, as calls, steps or workflow steps.

    With the ending `cancel`, `deadline` or `timeout`, the order ends while the shipment waits.
    With `cancel_any_time`, the cancellation races with the work."""

    name: str
    start_s: float
    style: Style
    callee_style: Style
    form: Literal["calls", "steps", "workflow"]
    ending: Literal["complete", "fail", "cancel", "cancel_any_time", "deadline", "timeout"]
    end_after_s: float
    after_charge: Wait | None
    before_shipping: Wait
    ships_without_steps: bool = False
    has_customer_limit: bool = False
    lock: str | None = None  # It is shared with other orders.
    before_refund: Wait | None = None

    @property
    def waits(self) -> list[Wait]:
        return [*filter(None, (self.after_charge, self.before_shipping, self.before_refund))]

    @property
    def must_not_ship(self) -> bool:
        return self.ending in ("cancel", "deadline", "timeout") and self.before_shipping.is_endless


class Load(Struct, frozen=True, tag=True):
    """Inserts rows in one transaction, with a checkpoint after each."""

    name: str
    start_s: float
    style: Style
    rows: int


type Item = Deposit | Order | Load


class _Planner:
    def __init__(self, seed: int, pace: Pace) -> None:
        self._rng = Random(f"long waits {seed}")
        self._pace = pace
        self._prefix = f"s{seed}"
        self._count = 0

    def _name(self, kind: str) -> str:
        self._count += 1
        return f"{self._prefix}-{kind}-{self._count}"

    def _start_s(self) -> float:
        return round(self._rng.uniform(0, self._pace.spread_s), 2)

    def _style(self) -> Style:
        return self._rng.choice(STYLES)

    def _wait(self, kinds: tuple[str, ...], calls: int = 0, long_share: float = 0.2) -> Wait:
        kind = self._rng.choice(kinds)
        is_long = kind != "timeout" and self._rng.random() < long_share
        seconds = self._pace.long_s if is_long else self._rng.choice(SHORT_S)
        return Wait(self._name("wait"), kind, seconds, tuple(self._style() for _ in range(calls)))

    def _any_wait(self, kinds: tuple[str, ...] = GATES + PAUSES) -> Wait:
        return self._wait(kinds, calls=self._rng.choice((0, 0, 0, 1, 2)))

    def deposit(self) -> Deposit:
        rng = self._rng
        guard = rng.choice(("locks", "locks", "locks", "app.lock", "key"))
        account = f"{self._prefix}-account-{'limited' if guard == 'key' else rng.randrange(2)}"
        before = None
        if guard == "app.lock":
            # The function stays on its worker, so each wait in the block has a time limit.
            between = self._wait(("sleep", "backoff", "question"), long_share=0.1)
        elif guard == "key":
            between = self._wait(("backoff", "breaker", "timeout"))
        elif rng.random() < 0.4:
            kinds = ("question", "retry_later", "breaker", *PAUSES)
            between = self._wait(kinds, calls=rng.choice((1, 1, 2)))
        else:
            between = self._wait(("sleep", "question", "backoff", "breaker", "timeout"))
        if guard != "app.lock" and between.kind != "timeout" and rng.random() < 0.3:
            before = self._any_wait((*RELEASING, "sleep"))
        return Deposit(
            self._name("deposit"),
            self._start_s(),
            self._style(),
            account,
            guard,
            has_steps=True,
            priority=rng.choice((1, 5, 5, 9)),
            before=before,
            between=between,
            cancel_after_s=self._start_s() if rng.random() < 0.15 else None,
        )

    def crowd(self, holder: Deposit, count: int) -> list[Deposit]:
        """Returns deposits without steps, which arrive together while `holder` has their lock."""
        return [
            Deposit(
                self._name("deposit"),
                holder.start_s + 0.5,
                self._style(),
                holder.account,
                self._rng.choice(("app.lock", "app.lock", "app.lock", "locks")),
                has_steps=False,
            )
            for _ in range(count)
        ]

    def order(self) -> Order:
        rng = self._rng
        style = self._style()
        form = rng.choice(("calls", "calls", "calls", "steps", "workflow"))
        endings = ["complete", "fail", "cancel", "cancel", "cancel_any_time", "cancel_any_time"]
        if form != "workflow":
            endings.append("deadline")
        if form == "calls" and style == "async":
            endings.append("timeout")
        ending = rng.choice(endings)
        shipping = self._any_wait()
        if form != "calls" and shipping.kind in ("breaker", "timeout"):
            shipping = self._wait((shipping.kind,), calls=1)  # Only a job has their options.
        if ending in ("cancel", "deadline", "timeout") and rng.random() < 0.15:
            shipping = Wait(shipping.name, "sleep", LONG_SLEEP_S, shipping.callees)
        elif ending == "cancel" and rng.random() < 0.15:  # The undos wait until they are overdue.
            kind = rng.choice(("sleep", "backoff"))
            shipping = Wait(shipping.name, kind, 2 * self._pace.long_s, shipping.callees)
        after_charge = None
        if form != "steps" and rng.random() < 0.5:
            after_charge = self._any_wait(("sleep", "backoff", "question", "retry_later"))
        needs_steps = shipping.callees or shipping.kind not in WITHOUT_STEPS
        return Order(
            self._name("order"),
            self._start_s(),
            style,
            self._style(),
            form,
            ending,
            end_after_s=rng.choice((0.05, 0.3, 1, 2, 6)) if ending == "cancel_any_time" else 6,
            after_charge=after_charge,
            before_shipping=shipping,
            ships_without_steps=not needs_steps and rng.random() < 0.5,
            has_customer_limit=form == "calls" and rng.random() < 0.3,
            lock=f"{self._prefix}-stock" if form != "workflow" and rng.random() < 0.3 else None,
            before_refund=self._wait(("backoff",), long_share=0) if rng.random() < 0.3 else None,
        )

    def load(self) -> Load:
        return Load(self._name("load"), self._start_s(), self._style(), rows=40)


def plan_of(seed: int, pace: Pace, slots: int) -> list[Item]:
    """`slots` is the number of slots of all workers, which a crowd of deposits exceeds."""
    planner = _Planner(seed, pace)
    deposits = [planner.deposit() for _ in range(7)]
    holders = [each for each in deposits if each.guard == "locks"]
    if holders:
        deposits += planner.crowd(holders[0], slots + 3)
    return [*deposits, *(planner.order() for _ in range(6)), planner.load()]
