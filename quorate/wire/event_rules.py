"""Request and response types for rules that start jobs when events arrive."""

from typing import Annotated, Any

from msgspec import Meta

from .base import Answer, Request, Time
from .cross_field_rules import FieldRules, nested_rules
from .parsing.job_fields import INVALID_PREFIX
from .triggered_jobs import EventName, StartedRequest
from .workflows import Condition, WhenRequest

# The route refuses a name that is too long for any event. The type does not, because stored
# manifests may have one.
RuleEvent = Annotated[
    EventName, Meta(extra_json_schema={"not": {"pattern": f"{INVALID_PREFIX}|^[^*]{{129}}"}})
]


class RuleRequest(Request):
    """A rule that starts `job` for each matching event."""

    RULES = FieldRules(nested_rules("job"))

    event: RuleEvent
    job: StartedRequest
    when: Annotated[
        list[WhenRequest], Meta(max_length=20, description="Conditions that the event must meet.")
    ] = []
    past: Annotated[
        bool,
        Meta(description="Also start jobs now for the last 1,000 stored events, one per name."),
    ] = False


class RuleView(Answer):
    name: str
    event: str = ""
    job: dict[str, Any] = {}
    when: list[Condition] = []
    version: int = 0
    changed_at: Time | None = None
