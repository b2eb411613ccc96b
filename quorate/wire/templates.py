"""Templates: jobs, schedules and workflows that are defined once, with parameters, in versions."""

from __future__ import annotations

from itertools import chain
from typing import Annotated, Any, ClassVar

from msgspec import Meta, json
from msgspec.structs import replace

from .base import Answer, JsonValue, Request, Time, choice
from .jobs import Delay
from .parsing.job_fields import KEY_CHARACTERS_MAX, PRINTABLE, Instant, Label, PrintableLabel
from .parsing.labels import is_label
from .parsing.limits import COUNT_MAX
from .placeholders import (
    CONTENT_BYTES_MAX,
    PARAMETERS_MAX,
    TEMPLATE_NESTED_MAX,
    Parameter,
    ParameterName,
    in_text,
    is_deeper,
    places,
)
from .rules import Broken, Rule, Rules, exactly_one, not_both, silent
from .schedules import FieldChange

KINDS = ("job", "schedule", "workflow")

Definition = Annotated[
    dict[str, Any] | None,
    Meta(
        description='What a request would say of it, with `{"$param": NAME}` where the value of a '
        'parameter goes, and `{"$value": X}` for an X that only looks like one.'
    ),
]
LITERALLY = '{"$value": "..."} for what only looks like one'
COMPARED_MAX = 10_000
DECLARED = "declared-in:"  # begins the tag of what an application brings
Digest = Annotated[str, Meta(max_length=64)]
Reason = Annotated[str, Meta(max_length=1_000, description="Why, for its history.")]
VersionTag = Annotated[
    Label,
    Meta(
        description="A name for a version. It cannot be a number, which would mean that version.",
        extra_json_schema={"pattern": f"^(?![0-9]+$){PRINTABLE.removeprefix('^')}"},
    ),
]
Version = Annotated[int, Meta(ge=1, le=COUNT_MAX)] | PrintableLabel
IfVersion = Annotated[
    Annotated[int, Meta(ge=1, le=COUNT_MAX)] | None,
    Meta(description="Only if this version is the active one."),
]


def tag_fault(tag: str) -> str:
    """Why a text cannot be the tag of a version; empty if it can."""
    if tag.isascii() and tag.isdecimal():
        return "a tag cannot be a number, because a number means that version: choose a name"
    return "" if is_label(tag) else "write printable characters without blanks at the ends"


def is_far_too_large(request: Any) -> bool:
    """Whether a template is refused for its size without being inspected. The margin allows for
    fields with default values, which are not stored."""
    definition = getattr(request, kind_of(request))
    return len(json.encode((request.parameters, definition))) > 4 * CONTENT_BYTES_MAX


def _is_sound(request: Any) -> Broken | None:
    if is_far_too_large(request):
        return None  # The node refuses it with 413.
    kind = kind_of(request)
    values = [(each.default, each.example, each.choices) for each in request.parameters.values()]
    for at, tree in ((kind, getattr(request, kind)), ("parameters", [*chain(*values)])):
        if is_deeper(tree, TEMPLATE_NESTED_MAX):
            told = f"a template may be nested {TEMPLATE_NESTED_MAX} levels deep"
            return f"/{at}", f"{told}: pass deeper data as the value of a parameter"
    for name, parameter in request.parameters.items():
        if (broken := parameter.broken()) is not None:
            return f"/parameters/{name}{broken[0]}", broken[1]
    for name, path in places(getattr(request, kind)):
        if not isinstance(name, str) or name not in request.parameters:
            at = "".join(f"/{step}" for step in (kind, *path))
            return at, f"there is no parameter {name!s:.100}: add it to `parameters`"
    if (place := in_text(getattr(request, kind))) is not None:
        told = "a parameter stands for a whole value, never inside of a text: make the text one"
        return "".join(f"/{step}" for step in (kind, *place)), f"{told}, or write {LITERALLY}"
    return None


def kind_of(request: Any) -> str:
    return next(kind for kind in KINDS if getattr(request, kind) is not None)


class TemplateContent(Request):
    """What a version is. Exactly one of `job`, `schedule` and `workflow`."""

    RULES: ClassVar[Rules] = Rules(exactly_one(*KINDS), Rule(_is_sound, silent))
    HAS_SLOW_RULES: ClassVar[bool] = True  # They visit every value of the definition.

    description: Annotated[str, Meta(max_length=2_000)] = ""
    parameters: Annotated[dict[ParameterName, Parameter], Meta(max_length=PARAMETERS_MAX)] = {}
    job: Definition = None
    schedule: Definition = None
    workflow: Definition = None


class TemplateRequest(TemplateContent):
    """`draft`: it is kept, and the active version stays. `source`: an application that brings it at
    every start. What it has brought last stands under a tag of this name, and changes nothing when
    it comes again: so a rollback lasts."""

    reason: Reason = ""
    draft: bool = False
    if_version: IfVersion = None
    source: VersionTag | None = None


class CompareRequest(Request):
    """By name the digest of the content that each shall have. `source`: compared is what this
    application has brought last, else the active version."""

    digests: Annotated[dict[Label, Digest], Meta(max_length=COMPARED_MAX)]
    source: Label | None = None


class ActivateRequest(Request):
    """`version`: a number or a tag."""

    version: Version
    reason: Reason = ""
    if_version: IfVersion = None
    pending: Annotated[
        bool,
        Meta(
            description="Waiting jobs and schedules that were made from other versions are made "
            "anew from this one, with their parameters, ids and times. What runs is left alone."
        ),
    ] = False
    replay_failed: Annotated[
        bool,
        Meta(
            description="Jobs of other versions that have failed since this one was replaced are "
            "run again, made from this one."
        ),
    ] = False


class TagRequest(Request):
    version: Version


class ShareRequest(Request):
    """With `*` all tenants may use it."""

    tenants: Annotated[list[PrintableLabel], Meta(max_length=100)]


class FillRequest(Request):
    """Values for the parameters. `version`: a number or a tag; left out, the active one. `key`: the
    `unique_key` of a job, the `key` of a workflow, the `id` of a schedule."""

    RULES = Rules(not_both("run_at", "delay_seconds"))

    parameters: dict[str, JsonValue] = {}
    version: Version | None = None
    key: Annotated[str, Meta(min_length=1, max_length=KEY_CHARACTERS_MAX)] | None = None
    run_at: Instant | None = None
    delay_seconds: Delay | None = None


# -- answers -------------------------------------------------------------------------------------


class TemplateVersionView(Answer):
    """`active_since` and `active_by` of the last time that it was made the active one."""

    version: int
    digest: str = ""
    created_at: Time | None = None
    created_by: str = ""
    tags: list[str] = []
    is_active: bool = False


class ActivationView(Answer):
    version: int
    at: Time | None = None
    by: str = ""
    reason: str = ""


class TemplateView(Answer):
    """`version` is the one that is shown: the active one, unless another is asked for. It is 0 as
    long as there are drafts only. `shared_by`: the tenant whose it is, if that is another one, and
    `default` for the operators."""

    name: str
    kind: Annotated[str, choice(*KINDS)] = "job"
    version: int = 0
    active_version: int = 0
    digest: str = ""
    description: str = ""
    parameters: dict[str, Any] = {}
    definition: JsonValue = None
    tags: list[str] = []
    shared_with: list[str] = []
    changed_at: Time | None = None
    shared_by: str = ""


class LeftAlone(Answer):
    """Something that stays as its version has made it."""

    kind: Annotated[str, choice(*KINDS)]
    id: str
    reason: str = ""


class ActivatedTemplate(TemplateView):
    """What an activation has changed. `jobs_running` are of other versions, and go on with them: a
    later request takes along what has failed of them by then. `left` names some of the `left_count`
    that keep their version. `more`: there are others to go through, by the same request with this
    version in `if_version`."""

    jobs_changed: int = 0
    jobs_replayed: int = 0
    schedules_changed: int = 0
    jobs_running: int = 0
    left_count: int = 0
    left: list[LeftAlone] = []
    more: bool = False


def with_more(before: ActivatedTemplate, part: ActivatedTemplate) -> ActivatedTemplate:
    """What two requests have changed together."""
    return replace(
        part,
        jobs_changed=before.jobs_changed + part.jobs_changed,
        jobs_replayed=before.jobs_replayed + part.jobs_replayed,
        schedules_changed=before.schedules_changed + part.schedules_changed,
    )


class TemplateHistory(Answer):
    """The newest first."""

    versions: list[TemplateVersionView] = []
    activations: list[ActivationView] = []


def version_before(history: TemplateHistory) -> int:
    """The one to go back to; 0: there is none. Who has gone back from 3 to 2 comes to 1 next, and
    not to 3 again."""
    kept = {each.version for each in history.versions}
    way: list[int] = []
    for each in reversed(history.activations):
        if each.version in way:
            del way[way.index(each.version) :]
        way.append(each.version)
    return next((number for number in reversed(way[:-1]) if number in kept), 0)


class TemplateDiff(Answer):
    """From one version to another. `after` is 0 for content that no version has yet, `before` where
    none is active. `active_version` is what `if_version` takes."""

    name: str
    before: int = 0
    after: int = 0
    active_version: int = 0
    changes: list[FieldChange] = []


class ComparedTemplates(Answer):
    """`differ`: they are not stored like this. `others`: they are stored, and were not named."""

    differ: list[str] = []
    others: list[str] = []


class FilledAnswer(Answer):
    """What a template makes of the values: the request that would be sent."""

    kind: Annotated[str, choice(*KINDS)]
    version: int = 0
    request: JsonValue = None
