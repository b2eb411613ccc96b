"""Validates the content of a template version."""

from typing import Any

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.stored.templates.rows import Template, TemplateVersion
from cluster.services.base.decoding import encode_json, escape_pointer_segment
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.description_and_metadata import keys_and_notes_of
from cluster.services.jobs.request_to_job_groups import single_job_group
from cluster.services.jobs.shard_placement import require_unsharded
from cluster.services.schedules.create_and_update import draft_command
from cluster.services.schedules.request_to_plan import schedule_request
from cluster.services.template_filling.filling import (
    DECODERS,
    ValueProblem,
    decrypted_content,
    decrypted_text,
    filled_request,
    read_as,
    read_request,
    request_bytes_max,
    run_off_loop,
)
from cluster.services.workflows.failure_rules import (
    template_with_default_rule,
    template_with_effective_rule,
)
from cluster.services.workflows.management import require_readable_conditions
from cluster.services.workflows.validate_and_plan_steps import build_step_plans
from cluster.settings import Settings
from quorate.wire.parsing import stored_secret_references as references
from quorate.wire.parsing.job_fields import TAGS_MAX
from quorate.wire.template_digest import canonical_content, content_digest
from quorate.wire.template_parameters import (
    CONTENT_BYTES_MAX,
    Unfit,
    find_placeholders,
)
from quorate.wire.templates import TemplateContent, is_far_too_large, kind_of


async def validated_content(
    node: NodeParts, request: TemplateContent, body: bytes, row: Template | None
) -> bytes:
    """Returns the stored form of a new version of `row`, whose request has this body. It refers to
    a secret only where the body does so explicitly, or where the active version does. Raises
    ProblemError."""
    text = await run_off_loop(
        len(body), lambda: stored_template(template_with_default_rule(request))
    )
    if references.has_reference(text):
        is_explicit = references.EXPLICIT_SECRET in body and body.lstrip().startswith(b"{")
        sent = references.escape_text_refs(body) if is_explicit else b""
        text = references.restore_secret_escapes(text, sent)
        if row is not None and (active := row.version(row.active)) is not None:
            text = references.restore_secret_escapes(text, decrypted_text(node, row, active))
    await validate_template(node, read_as(text))
    return text


def shown_content(node: NodeParts, row: Template, version: TemplateVersion) -> TemplateContent:
    """Returns `decrypted_content` with the effective failure rule."""
    content = decrypted_content(node, row, version)
    return template_with_effective_rule(node.raft.state, content)


async def digest_among(node: NodeParts, row: Template | None, content: bytes) -> str:
    """Returns the digest of new content. Content that only adds the effective failure rule to the
    active version gets that version's digest, so that sending a template back changes nothing."""
    digest = await run_off_loop(len(content), content_digest, content)
    if row is None or (active := row.version(row.active)) is None or active.digest == digest:
        return digest
    shown = references.restore_secret_escapes(
        encode_json(shown_content(node, row, active)), decrypted_text(node, row, active)
    )
    is_same = await run_off_loop(len(shown), content_digest, shown) == digest
    return active.digest if is_same else digest


def stored_template(request: TemplateContent) -> bytes:
    """Returns the stored form of a template. Raises ProblemError if it is too large."""
    if is_far_too_large(request):
        raise ProblemError(
            "payload_too_large",
            f"the template is far larger than the {CONTENT_BYTES_MAX} bytes that are allowed: "
            "pass large data as parameters",
        )
    content = canonical_content(request)
    if len(content) > CONTENT_BYTES_MAX:
        detail = f"the template has {len(content)} bytes; {CONTENT_BYTES_MAX} are allowed"
        raise ProblemError("payload_too_large", detail)
    return content


def decode_request(kind: str, filled_fields: Any) -> Any:
    """Decodes a filled template as a job, schedule or workflow request. Raises ProblemError."""
    return DECODERS[kind].decode_json(encode_json(filled_fields))


async def validate_template(node: NodeParts, content: TemplateContent) -> None:
    """Validates a template by filling it with sample values. Raises ProblemError if the resulting
    request would be refused."""
    kind = kind_of(content)
    _require_short_samples(content, node.settings)
    samples = {name: each.sample() for name, each in content.parameters.items()}
    size = len(encode_json(content))
    try:
        filled_fields = await run_off_loop(
            size, filled_request, content, b"", samples, "template:any", node.settings
        )
        request = await read_request(node, kind, filled_fields)
        await validate_request(node, kind, request)
    except Unfit as error:
        detail = (
            f"{error} (tried with {_abbreviated(samples[error.name])}): give an example that fits"
        )
        raise ProblemError(
            "validation",
            detail,
            pointer=f"/parameters/{escape_pointer_segment(error.name)}/example",
        ) from None
    except ProblemError as problem:
        raise await run_off_loop(size, _locate_error, content, kind, samples, problem) from None


def _require_short_samples(content: TemplateContent, settings: Settings) -> None:
    """Refuses a template whose sample values would exceed the request size limit. The sample of a
    text parameter is as long as its `min_length`. Raises ProblemError."""
    bytes_min = sum(each.min_length or 0 for each in content.parameters.values())
    if bytes_min > (bytes_max := request_bytes_max(settings)):
        raise ProblemError(
            "payload_too_large",
            f"the min_length values of the template's parameters add up to {bytes_min} bytes, but "
            f"a request may have only {bytes_max}: lower min_length",
            pointer="/parameters",
        )


async def validate_request(node: NodeParts, kind: str, request: Any) -> None:
    """Runs all checks of a submission on the request, without submitting it."""
    require_unsharded(node, request, is_template=True)
    if kind == "workflow":
        plans = await TimeSlicer(node.clock).run(build_step_plans(request, node.settings))
        require_readable_conditions(node, plans)
        return
    if kind == "schedule" or request.schedule is not None:
        schedule = request if kind == "schedule" else schedule_request(request)
        await draft_command(node, schedule, "template")
        return
    if len(request.tags or ()) > TAGS_MAX:
        raise ProblemError(
            "validation",
            f"the template's job has too many tags: {TAGS_MAX - 1} tags are allowed",
            pointer="/tags",
        )
    single_job_group(request, node.clock.now_ms(), node.settings)
    keys_and_notes_of(request)


def _locate_error(
    content: TemplateContent, kind: str, samples: dict[str, Any], problem: ProblemError
) -> ProblemError:
    """Points an error at the template's field, or at the parameter whose sample value fills that
    field."""
    pointer = problem.pointer or ""
    if isinstance(problem, ValueProblem):
        return problem
    for name, path in find_placeholders(getattr(content, kind)):
        if len(path) > pointer.count("/"):
            continue
        placeholder_pointer = "".join(f"/{escape_pointer_segment(str(step))}" for step in path)
        if placeholder_pointer and (
            pointer == placeholder_pointer or pointer.startswith(f"{placeholder_pointer}/")
        ):
            detail = (
                f"{problem.detail} (tried with {_abbreviated(samples[name])}): give the "
                "parameter bounds, choices or an example that fit"
            )
            return ProblemError(
                problem.code, detail, pointer=f"/parameters/{escape_pointer_segment(name)}"
            )
    return problem.with_pointer_prefix(f"/{kind}")


def _abbreviated(value: Any) -> str:
    text = encode_json(value).decode()
    return text if len(text) <= 60 else f"{text[:60]}..."
