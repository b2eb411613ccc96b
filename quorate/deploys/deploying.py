"""Deploys the local code in one cell: runs the plan, and records the decision if it passes."""

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from ..application.manifest import manifest_of
from ..errors import Conflict
from ..wire.applications import SKIPPED, AppView, DeployPlanView, DeployRequest, FindingView
from .plan import plan_deploy
lazy from ..application.app import Scheduler
lazy from ..clients.client import Client


async def deploy(
    app: Scheduler,
    client: Client,
    *,
    release: str | None = None,
    queues: Sequence[str] = (),
    canary: bool = False,
    accept: Collection[str] = (),
    let_wait: bool = False,
    strict: bool = True,
) -> AppView:
    """Does what `quorate apps deploy` does. Raises Conflict if a finding stops the deploy."""
    request = DeployRequest(manifest_of(app, release), [*queues], canary, [*accept])
    plan = await plan_deploy(app, client, release=release, queues=queues)
    if strict:
        plan = with_strict_findings(plan)
    if canary:
        plan = for_admission(plan, strict=strict)
    if findings := await stopping_findings(client, plan, accept, let_wait=let_wait, strict=strict):
        raise Conflict(f"the plan has findings that were not accepted: {', '.join(findings)}")
    return await client.apps._deploy(app.name, request)


def with_strict_findings(plan: DeployPlanView) -> DeployPlanView:
    """Turns the notes that stop a strict deploy into findings."""
    texts = {each.text for each in plan.strict_findings}
    notes = [each for each in plan.notes if each not in texts]
    return replace(plan, findings=[*plan.findings, *plan.strict_findings], notes=notes)


def for_admission(plan: DeployPlanView, *, strict: bool) -> DeployPlanView:
    """Adds what concerns only a canary: as findings with `strict`, and otherwise as notes.
    A first release gets notes, because no earlier release could have shipped its rules."""
    if strict and plan.current:
        return replace(plan, findings=[*plan.findings, *plan.before_promotion])
    return replace(plan, notes=[*plan.notes, *(each.text for each in plan.before_promotion)])


def may_stop(finding: FindingView, *, strict: bool) -> bool:
    """A strict deploy also stops for work that the plan could not check."""
    return finding.stops_deploy or (strict and finding.severity == "unknown")


async def stopping_findings(
    client: Client,
    plan: DeployPlanView,
    accepted: Collection[str],
    *,
    let_wait: bool = False,
    strict: bool = True,
) -> list[str]:
    """Returns the ids of the findings that stop a deploy. `let_wait` is not recorded, because
    unfit work waits unless its finding is accepted.

    Without `strict`, only skipped steps stop a rollback. The work that does not fit stays with the
    retired release, or waits."""
    stopping = (each for each in plan.findings if may_stop(each, strict=strict))
    ids = {each.id for each in stopping if not (let_wait and each.can_wait)}.difference(accepted)
    may_pass = not strict and ids and plan.current
    if may_pass and _is_rollback(await client.apps.get(plan.application), plan):
        return sorted(each for each in ids if each.startswith(f"{SKIPPED}:"))
    return sorted(ids)


def _is_rollback(app: AppView, plan: DeployPlanView) -> bool:
    """A repeated deploy counts too, so that it can complete a rollback that has missed a cell."""
    if all(each.version != plan.version for each in app.deploys):
        return False
    states = [each.state for each in app.releases]
    not_newer = app.releases[states.index("current") :] if "current" in states else []
    return any(each.name == (plan.release or plan.version) for each in not_newer)
