"""Works out an application's list of releases after a deploy, a promotion or a canary.

Invariant: the list has exactly one current release, unless it is empty or began with a canary that
is not promoted yet. It is in the order of the first deploys, so a deploy of a release before the
current one is a rollback.
"""

from collections.abc import Collection, Sequence

from cluster.machine.stored.applications.rows import Application, Release, ReleaseState, Version

RELEASES_MAX = 200  # per application, not counting those with a stored version

States = dict[str, ReleaseState]  # by release, in the order of the list


def recorded_states(row: Application, versions: Sequence[Version]) -> States:
    """Return the state of each release. Before the first deploy, the releases that have been
    current count as deployed. `versions` are newest first."""
    if row.releases:
        return {each.name: each.state for each in row.releases}
    current = next((each for each in versions if each.name == row.current), None)
    if current is None:
        return {}
    once_current = {each.version_id for each in row.deploys}
    states: States = {}
    for version in reversed(versions):
        if version.release_name == current.release_name:
            states[version.release_name] = "current"
        elif version.name in row.pools or version.rank < current.rank:
            states[version.release_name] = "earlier"
        elif version.id in once_current:
            states[version.release_name] = "retired"
    return states


def after_deploy(before: States, release: str) -> States:
    if before.get(release) == "current":
        return before
    names = [*before]
    if before.get(release, "canary") == "canary":
        names = [*(name for name in names if name != release), release]
    position = names.index(release)
    states: States = dict.fromkeys(names, "retired")
    for name in names[:position]:
        if before[name] != "retired":
            states[name] = "earlier"
    states[release] = "current"
    return states


def after_promotion(before: States, release: str) -> States:
    """A canary that was admitted later stays one, because its rollout may be under way."""
    states: States = {**before, release: "current"}
    names = [*states]
    older = names[: names.index(release)]
    for name, state in before.items():
        is_overtaken = state == "current" or (state == "canary" and name in older)
        if is_overtaken and name != release:
            states[name] = "earlier"
    return states


def after_canary(before: States, release: str) -> States:
    states = {name: state for name, state in before.items() if name != release}
    states[release] = "canary"
    return states


def as_releases(states: States, versions: Collection[Version]) -> tuple[Release, ...]:
    """Return the list to store. A release that drops out of it counts as never deployed."""
    kept = {each.release_name for each in versions}
    kept.update([*states][-RELEASES_MAX:])
    return tuple(Release(name, state) for name, state in states.items() if name in kept)
