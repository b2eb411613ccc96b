"""Deletes a tenant's rows of applications."""

from collections.abc import Iterator

from cluster.machine.effects import Effects
from cluster.machine.reducers.applications.own_calls import follow_versions
from cluster.machine.reducers.registry import tenant_deletion
from cluster.machine.state import State
from cluster.machine.stored.applications.resource_type import APPLICATION_TYPE
from cluster.machine.stored.applications.tables import WorkerVersions


def forget_application(state: State, name: str) -> None:
    tables = state.tables
    follow_versions(state, tables.versions.of(name), [])
    for version in tables.versions.of(name):
        tables.versions.drop(version.name)
    tables[WorkerVersions].forget(name)
    tables.applications.drop(name)


@tenant_deletion(APPLICATION_TYPE)
def _delete_application_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    applications = state.tables.applications
    for row in applications.page(f"{tenant}.", "", len(applications)):
        forget_application(state, row.name)
        yield
