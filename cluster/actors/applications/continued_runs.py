"""Decides which runs a release with `continue_runs` may take over from other releases.

Two graphs may divide the same work differently, so a run that used both could repeat an effect or
leave one out. Releases are ordered by their first announcement, which a rollback does not change.

The option has no effect in these cases:

* The release is a canary, or is no longer current.
* The release adds a step, and the application has had no `apps deploy` to accept the skipped step.
* The run has the graph of a later release, or the release restores a graph from before the run's.
* A release after the run's own has dropped the option and changed the graph, even if it was rolled
  back. Releases from before the workflow first had the option do not count, nor do canaries that
  were never promoted, nor releases whose versions are no longer stored.

The outer workflow's option applies to included workflows. A step with `release="same"` runs only on
that release. If a retried fan-out has completed some items and no worker has the run's graph, the
current release runs the other items, because a rerun would repeat the completed ones. A changed
later step then no longer runs on the old release, and needs a rerun or a mark.
"""

import math
from collections.abc import Iterable

from cluster.actors.applications.graph_differences import without_payloads
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Version
from cluster.machine.stored.workflows.rows import Step, Workflow
from quorate.wire.applications import VERSION_LABEL
lazy from cluster.actors.applications.code_fit import CodeFit


def is_inherited(state: State, fit: CodeFit, version: Version, flow: Workflow) -> bool:
    """Return whether a run began on an earlier release, the version is no revert to a graph from
    before that release, and no current release since then has dropped the option in order to
    change the graph."""
    stored = state.tables.versions.of(version.application)
    ranks = _release_ranks(stored)
    own_rank = ranks.get(version.release_name, math.inf)  # A plan's release may not be stored.
    row = state.tables.applications.find(version.application)
    once_current = {each.release or each.version_id for each in row.deploys} if row else set()
    earlier = list[Version]()
    for each in sorted(stored, key=lambda each: (ranks[each.release_name], each.rank)):
        if flow.name not in each.outline.graphs:
            continue
        if ranks[each.release_name] < own_rank:
            if each.release_name in once_current or fit.declares(each, flow):
                earlier.append(each)
        elif ranks[each.release_name] > own_rank and _may_have_begun(fit, each, flow):
            return False
    origins = [each for each in earlier if fit.declares(each, flow)]
    if origins:
        origin = earlier.index(origins[-1])
        since = earlier[origin + 1 :]
        *older, own, new = (
            without_payloads(each.outline.graphs[flow.name])
            for each in (*earlier[: origin + 1], version)
        )
        if new != own and new in older:
            return False
    elif all(flow.created_ms <= each.created_ms for each in stored if each.rank >= own_rank):
        since = [each for each in earlier if flow.created_ms <= each.created_ms]
    else:  # The run may come from newer code that is not announced yet.
        return False
    holding = _holding_versions([*earlier, version], flow.name)
    return not any(each.name in holding for each in (*since, version))


def _release_ranks(newest_first: Iterable[Version]) -> dict[str, int]:
    return {each.release_name: each.rank for each in newest_first}


def _may_have_begun(fit: CodeFit, version: Version, flow: Workflow) -> bool:
    return version.created_ms <= flow.created_ms and fit.declares(version, flow)


def _holding_versions(oldest_first: list[Version], workflow: str) -> set[str]:
    """Return the versions that changed the graph without the option, after an earlier one had the
    option. Code that has never had the option says nothing by leaving it out."""
    found, had_option, before = set[str](), False, None
    for each in oldest_first:
        graph = without_payloads(each.outline.graphs[workflow])
        if workflow in each.outline.continuing:
            had_option = True
        elif had_option and graph != before:
            found.add(each.name)
        before = graph
    return found


def may_finish_fan_out(state: State, fit: CodeFit, flow: Workflow, index: int) -> bool:
    """Return whether newer code may run a step although it cannot run the rest of the run. A rerun
    would repeat the completed items, so only this gets a retried run to the new graph."""
    step = flow.steps[index]
    if not flow.plans[index].is_group or not step.completed or not _has_retried_items(step):
        return False
    live = map(state.tables.versions.find, state.tables.workers.labels.values(VERSION_LABEL))
    owners = fit.owners_of(flow)
    return not any(
        each.application in owners and fit.declares(each, flow) for each in filter(None, live)
    )


def _has_retried_items(step: Step) -> bool:
    """A workflow's retry gives an item a second job. A retried dead letter is open and bad."""
    jobs = max(step.created_jobs, step.completed + step.open + len(step.bad))
    return jobs > step.total - step.unstarted_items


def overtaking_version(
    state: State, fit: CodeFit, version: Version, flow: Workflow, index: int
) -> Version | None:
    """Return another release that has finished a fan-out of the run, and has changed this step or
    lacks it. Those items may already have done the step's work."""
    versions = state.tables.versions
    later_writers = (name for step in flow.steps for name in step.writers[1:])
    releases = {each.release_name for each in filter(None, map(versions.find, later_writers))}
    releases.discard(version.release_name)
    stored = versions.of(version.application) if releases else []
    ranks = _release_ranks(stored)
    for each in stored:
        if each.release_name not in releases or flow.name not in each.outline.continuing:
            continue
        is_newer = ranks[each.release_name] > ranks.get(version.release_name, math.inf)
        if flow.replaced_graphs and not is_newer:  # A rerun has left that release behind.
            continue
        if index in fit.release_differences(each, flow).changed:
            return each
    return None
