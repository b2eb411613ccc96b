"""Request and response types for concurrency limits, rate limits, budgets and circuit breakers."""

from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, UnsetType

from .base import Answer, Request, Time
from .cross_field_rules import FieldRules, at_least_one, only_with
from .parsing.budgets import BUDGET_TEXT, units_and_period
from .parsing.rates import RATE_TEXT, count_and_period
from .parsing.size_limits import COUNT_MAX

KEY_LIMITS_MAX = 100  # in the code of one application
UNLIMITED: Final = "unlimited"

Unlimited = Annotated[
    Literal["unlimited"], Meta(description="No limit, even if the code declares one.")
]
UnlimitedFields = Annotated[
    list[str], Meta(description="The fields that an operator has set to `unlimited`.")
]
Concurrency = Annotated[
    int,
    Meta(
        ge=0,
        le=COUNT_MAX,
        extra_json_schema={"exclusiveMinimum": 0},
        description="The most jobs that run at once across all workers; null: no limit.",
    ),
]
Adaptive = Annotated[
    bool,
    Meta(
        description="Outage errors lower the concurrency limit, and successes raise it again, "
        "between 1 and `concurrency`."
    ),
]
CurrentConcurrency = Annotated[
    int | None,
    Meta(description="The value that an adaptive limit has now; null for any other limit."),
]
ADAPTIVE_NEEDS_CONCURRENCY = (
    "an adaptive limit needs its highest value: set `concurrency` together with `adaptive`"
)
RateText = Annotated[
    str,
    Meta(
        max_length=40,
        description=f"The highest rate of job starts, such as {RATE_TEXT}; null: no limit. "
        "`unlimited` also lifts a rate that the code declares.",
    ),
]
Burst = Annotated[
    int,
    Meta(
        ge=1,
        le=COUNT_MAX,
        description=(
            "Extra jobs that may start at once after an idle period, on top of `rate`. "
            "If omitted, the rate is never exceeded in any period."
        ),
    ),
]

Weight = Annotated[
    int,
    Meta(
        ge=1,
        le=1_000,
        description="The value's share of a queue that is shared by this key. Default: 1.",
    ),
]

BreakerCount = Annotated[
    int,
    Meta(
        ge=1,
        le=1_000,
        description=(
            "Opens the breaker after this many consecutive failures that indicate an "
            "outage. Jobs then wait, except for one probe at a time; null: never."
        ),
    ),
]
ProbeSeconds = Annotated[
    float, Meta(ge=1, le=86_400, description="The time between probes of an open breaker.")
]
BudgetText = Annotated[
    str,
    Meta(
        max_length=40,
        description=f"The most `costs` that each value may spend, such as {BUDGET_TEXT}. `none` "
        "removes the budget, and `unlimited` also lifts a budget that the code declares.",
    ),
]
BudgetZone = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=64,
        description="The IANA time zone of the budget's periods. Default: that of the budget that "
        "this one overrides, or else UTC.",
    ),
]
WhenSpent = Annotated[
    Literal["wait", "fail"],
    Meta(
        description="Whether further jobs wait for the next period, or fail with `BudgetSpent`. "
        "Default: as in the budget that this one overrides, or else `wait`."
    ),
]
NO_BUDGET = "none"
BUDGET_OPTIONS_NEED_BUDGET = "`timezone` and `when_spent` belong to a budget: give `budget` too"


class LimitChange(Request):
    """Changes limits. Omitted fields stay the same, and null removes a limit."""

    concurrency: Concurrency | Unlimited | UnsetType | None = UNSET
    rate: RateText | UnsetType | None = UNSET
    burst: Burst | UnsetType | None = UNSET


class KeyLimitChange(LimitChange, kw_only=True):
    """Changes the limits of a key or value. Omitted fields stay the same, and null removes one."""

    weight: Weight | UnsetType | None = UNSET
    breaker: BreakerCount | Unlimited | UnsetType | None = UNSET
    probe_seconds: ProbeSeconds | UnsetType | None = UNSET
    adaptive: Adaptive | UnsetType = UNSET
    budget: BudgetText | UnsetType | None = UNSET
    timezone: BudgetZone | None = None
    when_spent: WhenSpent | None = None


class LimitRequest(Request):
    """Sets the budget of a key or value, its other limits, or both. Without `budget`, the budget
    stays. The other limits are replaced together, unless the request gives none of them."""

    RULES = FieldRules(
        at_least_one(
            *("concurrency", "rate", "weight", "breaker", "budget"),
            message="give concurrency, rate, budget, weight or breaker; to remove the limit, use "
            "DELETE",
        ),
        only_with("burst", "rate", "a burst belongs to a rate: give both"),
        only_with(
            "probe_seconds", "breaker", "probe_seconds needs a circuit breaker: set `breaker` too"
        ),
        only_with("adaptive", "concurrency", ADAPTIVE_NEEDS_CONCURRENCY),
        only_with("timezone", "budget", BUDGET_OPTIONS_NEED_BUDGET),
        only_with("when_spent", "budget", BUDGET_OPTIONS_NEED_BUDGET),
    )

    concurrency: Concurrency | Unlimited | None = None
    rate: RateText | None = None
    burst: Burst | None = None
    weight: Weight | None = None
    breaker: BreakerCount | Unlimited | None = None
    probe_seconds: ProbeSeconds | None = None
    adaptive: Adaptive = False
    budget: BudgetText | None = None
    timezone: BudgetZone | None = None
    when_spent: WhenSpent | None = None


class DeclaredLimit(Request):
    """A limit in an application's code. Without `key`, it is the task's own. With `key`, it applies
    to each value of that limit key, or to one `value`, across the tasks that declare it."""

    key: Annotated[str, Meta(min_length=1, max_length=100)] | None = None
    value: Annotated[str, Meta(min_length=1, max_length=128)] | None = None
    concurrency: Annotated[int, Meta(ge=1, le=COUNT_MAX)] | None = None
    adaptive: Adaptive = False
    rate: Annotated[str, Meta(max_length=40, description=f"Such as {RATE_TEXT}.")] | None = None
    burst: Burst | None = None
    breaker: BreakerCount | None = None
    probe_seconds: ProbeSeconds | None = None
    budget: Annotated[str, Meta(max_length=40, description=f"Such as {BUDGET_TEXT}.")] | None = None
    timezone: BudgetZone | None = None
    when_spent: WhenSpent | None = None

    @property
    def title(self) -> str:
        return " ".join(filter(None, ("key", self.key, self.value)))

    def fault(self) -> str:
        """Returns why these fields are no limit, or ""."""
        needs = {
            "value": "key",
            "adaptive": "concurrency",
            "burst": "rate",
            "probe_seconds": "breaker",
            "budget": "key",
            "timezone": "budget",
            "when_spent": "budget",
        }
        for name, needed in needs.items():
            if getattr(self, name) and getattr(self, needed) is None:
                return f"`{name}` needs `{needed}`: give both"
        if {self.concurrency, self.rate, self.breaker, self.budget} == {None}:
            budget = ", `budget`" if self.key else ""
            return f"give `concurrency`, `rate`{budget} or `breaker`"
        try:
            if self.rate is not None:
                count_and_period(self.rate)
            if self.budget is not None:
                units_and_period(self.budget)
        except ValueError as error:
            return str(error)
        return ""


class DeclaredLimitView(Answer):
    """A limit in the code of an application, which is null if it has no name. `overridden` names
    the fields for which an operator's setting applies instead. `running` counts only this
    application's jobs."""

    application: str | None = None
    concurrency: int | None = None
    adaptive: bool = False
    rate: str | None = None
    burst: int | None = None
    breaker: int | None = None
    probe_seconds: float | None = None
    overridden: list[str] = []
    running: int | None = None
    current_concurrency: CurrentConcurrency = None
    breaker_opened_at: Time | None = None
    budget: str | None = None
    timezone: str | None = None
    when_spent: str | None = None


class KeyPauseRequest(Request):
    note: Annotated[str, Meta(max_length=500, description="The reason for the pause.")] = ""


class BreakerRequest(Request):
    """Opens or closes a circuit breaker. While it is open, only one probe job runs at a time."""

    open: bool
    note: Annotated[str, Meta(max_length=500, description="The reason for the change.")] = ""


class LimitView(Answer):
    """The limits for one value of a key. If `value` is null, they apply to each value without its
    own. `running` counts the running jobs with exactly this value.

    `budget` is an operator's, and those in code are in `declared_limits`. For a value, `spent`,
    `left` and `resets_at` describe the budget in force, or the one with the least left."""

    key: str
    value: str | None = None
    concurrency: int | None = None
    rate: str | None = None
    burst: int | None = None
    weight: int | None = None
    paused: bool = False
    note: str | None = None
    running: int | None = None
    breaker: int | None = None
    probe_seconds: float | None = None
    breaker_opened_at: Time | None = None
    adaptive: bool = False
    current_concurrency: CurrentConcurrency = None
    unlimited: UnlimitedFields = []
    declared_limits: list[DeclaredLimitView] = []
    budget: str | None = None
    timezone: str | None = None
    when_spent: str | None = None
    spent: int | None = None
    left: int | None = None
    resets_at: Time | None = None
