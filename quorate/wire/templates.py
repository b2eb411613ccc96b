"""Request and response types for templates: versioned, parameterised jobs, schedules and
workflows."""

from itertools import chain
from typing import Annotated, Any, ClassVar

from msgspec import Meta, json
from msgspec.structs import replace

from .base import Answer, JsonValue, Request, Time, choice
from .cross_field_rules import (
    FieldRule,
    FieldRules,
    RuleViolation,
    exactly_one,
    no_schema,
    not_both,
)
from .jobs import Delay
from .parsing.job_fields import KEY_CHARACTERS_MAX, PRINTABLE, Instant, Label, PrintableLabel
from .parsing.name_validation import is_label
from .parsing.size_limits import COUNT_MAX
from .repairs import Confirm, RepairPreview
from .schedules import FieldChange
from .template_parameters import (
    CONTENT_BYTES_MAX,
    PARAMETERS_MAX,
    TEMPLATE_NESTED_MAX,
    Parameter,
    ParameterName,
    find_placeholders,
    is_nested_deeper,
    placeholder_in_string,
)

KINDS = ("job", "schedule", "workflow")

Definition = Annotated[
    dict[str, Any] | None,
    Meta(
        description=(
            'The request body to submit. `{"$param": NAME}` stands for the value of a '
            'parameter, and `{"$value": X}` for the literal X.'
        )
    ),
]
LITERALLY = '{"$value": "..."} if the text only looks like a placeholder'
COMPARED_MAX = 10_000
Digest = Annotated[str, Meta(max_length=64)]
Reason = Annotated[str, Meta(max_length=1_000, description="The reason, for the history.")]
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


def version_tag_error(tag: str) -> str:
    """Returns why a text cannot be the tag of a version, or an empty string if it can."""
    if tag.isascii() and tag.isdecimal():
        return "a tag cannot be a number, because a number means that version: choose a name"
    return "" if is_label(tag) else "write printable characters without blanks at the ends"


def is_far_too_large(request: Any) -> bool:
    """Returns whether a template is over four times the size limit, and so can be refused without
    validation. The margin allows for fields with default values, which are not stored."""
    definition = getattr(request, kind_of(request))
    return len(json.encode((request.parameters, definition))) > 4 * CONTENT_BYTES_MAX


def _first_violation(request: Any) -> RuleViolation | None:
    if is_far_too_large(request):
        return None  # The node refuses it with 413.
    kind = kind_of(request)
    values = [(each.default, each.example, each.choices) for each in request.parameters.values()]
    for at, tree in ((kind, getattr(request, kind)), ("parameters", [*chain(*values)])):
        if is_nested_deeper(tree, TEMPLATE_NESTED_MAX):
            message = f"a template may be nested {TEMPLATE_NESTED_MAX} levels deep"
            return f"/{at}", f"{message}: pass deeper data as the value of a parameter"
    for name, parameter in request.parameters.items():
        if (broken := parameter.broken()) is not None:
            return f"/parameters/{name}{broken[0]}", broken[1]
    for name, path in find_placeholders(getattr(request, kind)):
        if not isinstance(name, str) or name not in request.parameters:
            at = "".join(f"/{step}" for step in (kind, *path))
            return at, f"there is no parameter {name!s:.100}: add it to `parameters`"
    if (path_in_text := placeholder_in_string(getattr(request, kind))) is not None:
        message = (
            "a parameter must be a whole JSON value, and cannot be part of a string: pass "
            "the whole string as the parameter"
        )
        return "".join(
            f"/{step}" for step in (kind, *path_in_text)
        ), f"{message}, or write {LITERALLY}"
    return None


def kind_of(request: Any) -> str:
    return next(kind for kind in KINDS if getattr(request, kind) is not None)


class TemplateContent(Request):
    """The content of a template version, with exactly one of `job`, `schedule` and `workflow`."""

    RULES: ClassVar[FieldRules] = FieldRules(
        exactly_one(*KINDS), FieldRule(_first_violation, no_schema)
    )
    HAS_SLOW_RULES: ClassVar[bool] = True  # They visit every value of the definition.

    description: Annotated[str, Meta(max_length=2_000)] = ""
    parameters: Annotated[dict[ParameterName, Parameter], Meta(max_length=PARAMETERS_MAX)] = {}
    job: Definition = None
    schedule: Definition = None
    workflow: Definition = None


class TemplateRequest(TemplateContent):
    """Stores a template version. A `draft` is stored without being activated. `source` names an
    application that declares the template at every start. Its last declaration gets that tag, and
    repeating it changes nothing, so a rollback survives restarts."""

    reason: Reason = ""
    draft: bool = False
    if_version: IfVersion = None
    source: VersionTag | None = None


class CompareRequest(Request):
    """Compares `digests` (template name -> content digest) with the active versions, or with the
    versions that the application `source` last declared."""

    digests: Annotated[dict[Label, Digest], Meta(max_length=COMPARED_MAX)]
    source: Label | None = None


class ActivateRequest(Request):
    """Activates a version of a template. `version` is a number or a tag."""

    version: Version
    reason: Reason = ""
    if_version: IfVersion = None
    pending: Annotated[
        bool,
        Meta(
            description=(
                "Rebuilds pending jobs and schedules of other versions from this version, "
                "keeping their parameters, ids and times. Running jobs are not changed."
            )
        ),
    ] = False
    replay_failed: Annotated[
        bool,
        Meta(
            description=(
                "Reruns, with this version, the jobs of other versions that failed since "
                "this version was replaced."
            )
        ),
    ] = False
    confirm: Confirm = None


class TagRequest(Request):
    version: Version


class ShareRequest(Request):
    """The tenants that may use a template. `*` means all tenants."""

    tenants: Annotated[list[PrintableLabel], Meta(max_length=100)]


class FillRequest(Request):
    """The values for a template's parameters. `version` is a number or a tag, by default the active
    version. `key` becomes a job's `unique_key`, a workflow's `key` or a schedule's `id`."""

    RULES = FieldRules(not_both("run_at", "delay_seconds"))

    parameters: dict[str, JsonValue] = {}
    version: Version | None = None
    key: Annotated[str, Meta(min_length=1, max_length=KEY_CHARACTERS_MAX)] | None = None
    run_at: Instant | None = None
    delay_seconds: Delay | None = None


# -- answers -------------------------------------------------------------------------------------


class TemplateVersionView(Answer):
    """One version in a template's history."""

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
    """One version of a template, by default the active one. `version` is 0 while there are only
    drafts. For a template that another tenant shares, `shared_by` is that tenant, or `default` for
    the operators."""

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
    """A job, schedule or workflow that an activation did not update, and the reason."""

    kind: Annotated[str, choice(*KINDS)]
    id: str
    reason: str = ""


class ActivatedTemplate(TemplateView):
    """The result of activating a template version.

    `jobs_running` counts the running jobs that still use other versions. A later request can replay
    those that fail. `left_count` counts the jobs, schedules and workflows that could not be updated
    and keep their version. `left` lists the first 100 of them, each with the reason. `more` is true
    if the request reached its limit before it had updated all jobs. To continue, repeat the request
    with this version as `if_version`. With `replay_failed`, `preview` describes the durable
    functions among the dead letters.
    """

    jobs_changed: int = 0
    jobs_replayed: int = 0
    schedules_changed: int = 0
    jobs_running: int = 0
    left_count: int = 0
    left: list[LeftAlone] = []
    more: bool = False
    preview: RepairPreview | None = None


def add_activation_counts(before: ActivatedTemplate, part: ActivatedTemplate) -> ActivatedTemplate:
    """Adds up the counts of two consecutive activation responses."""
    return replace(
        part,
        jobs_changed=before.jobs_changed + part.jobs_changed,
        jobs_replayed=before.jobs_replayed + part.jobs_replayed,
        schedules_changed=before.schedules_changed + part.schedules_changed,
    )


class TemplateHistory(Answer):
    """A template's versions and activations, newest first."""

    versions: list[TemplateVersionView] = []
    activations: list[ActivationView] = []


def version_before(history: TemplateHistory) -> int:
    """Returns the version to roll back to, or 0 if there is none. After a rollback from 3 to 2,
    that is 1 and not 3."""
    stored_versions = {each.version for each in history.versions}
    version_stack: list[int] = []
    for each in reversed(history.activations):
        if each.version in version_stack:
            del version_stack[version_stack.index(each.version) :]
        version_stack.append(each.version)
    return next((number for number in reversed(version_stack[:-1]) if number in stored_versions), 0)


class TemplateDiff(Answer):
    """The differences between two versions. `after` is 0 for unsaved content, and `before` is 0 if
    no version is active. Pass `active_version` as `if_version` to detect concurrent changes."""

    name: str
    before: int = 0
    after: int = 0
    active_version: int = 0
    changes: list[FieldChange] = []


class ComparedTemplates(Answer):
    """The result of a comparison. `differ` lists the templates that are missing or different, and
    `others` the stored templates that the request did not name."""

    differ: list[str] = []
    others: list[str] = []


class FilledAnswer(Answer):
    """A template with its parameters filled in: the request that would be submitted."""

    kind: Annotated[str, choice(*KINDS)]
    version: int = 0
    request: JsonValue = None
