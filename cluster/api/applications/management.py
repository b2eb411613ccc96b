"""/v1/apps: named applications, their versions, and the plan of a deploy."""

from typing import Annotated

from msgspec import Meta

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import OPERATE_TENANT, READ_QUEUE, READ_TENANT, WORK
from cluster.services.applications import management as service
from cluster.services.base.pagination import NamesQuery
from cluster.services.base.parameters import Query, ReadQuery
from quorate.wire import applications as wire
from quorate.wire.base import Page
from quorate.wire.parsing.job_fields import Label

routes = Routes("apps", {"name": Label}, cells=Cells.EACH)
APP_PATH = "/v1/apps/{name}"
OWN_NAME = {"name": wire.ApplicationName}
REFUSALS = ("feature_level", "conflict", "payload_too_large", "quota_exceeded")


@routes.add("GET", "/v1/apps", "List the named applications", need=READ_TENANT)
async def list_apps(call: ApiRequest[None, NamesQuery]) -> Page[wire.AppView]:
    return await service.list_apps(call.node, call.query)


@routes.add("GET", APP_PATH, "Show an application with its versions", need=READ_TENANT)
async def get_app(call: ApiRequest[None, ReadQuery]) -> wire.AppView:
    return await service.get_app(call.node, call.path("name"))


class ContractsQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    version: Annotated[
        Label | None, Meta(description="Its id or its release. Default: the current version.")
    ] = None


@routes.add(
    "GET",
    f"{APP_PATH}/contracts",
    "Show the JSON Schemas of the tasks' payloads and results",
    need=READ_QUEUE,
    cells=Cells.NAMED,
    problems=("conflict",),
)
async def get_contracts(call: ApiRequest[None, ContractsQuery]) -> wire.ContractsView:
    """A key that is limited to some queues gets only the tasks of those queues."""
    return await service.get_contracts(call.node, call.path("name"), call.query.version)


@routes.add(
    "POST",
    f"{APP_PATH}/versions",
    "Announce a version of an application",
    need=WORK,
    cells=Cells.NAMED,
    path_parameters=OWN_NAME,
    problems=REFUSALS,
    large=True,
)
async def announce_version(call: ApiRequest[wire.AnnounceRequest, Query]) -> wire.Announced:
    """A worker sends this before it registers, and then registers with the label `quorate.version`.
    Until the first deploy, the newest version with a worker is current.
    Repeating the request changes nothing."""
    return await service.announce_version(call.node, call.path("name"), call.body)


@routes.add(
    "POST",
    f"{APP_PATH}/plan",
    "Show what deploying a version would do",
    need=READ_TENANT,
    path_parameters=OWN_NAME,
    problems=REFUSALS,
    large=True,
)
async def plan_version(call: ApiRequest[wire.VersionRequest, Query]) -> wire.DeployPlanView:
    """Nothing is changed. `quorate apps plan` also checks the arguments of the jobs in `lanes`, and
    replays durable functions."""
    return await service.plan_version(call.node, call.path("name"), call.body)


@routes.add(
    "POST",
    f"{APP_PATH}/deploy",
    "Make a release current, or admit it as a canary",
    need=OPERATE_TENANT,
    path_parameters=OWN_NAME,
    problems=REFUSALS,
    large=True,
)
async def deploy_release(call: ApiRequest[wire.DeployRequest, Query]) -> wire.AppView:
    """From the first deploy on, workers no longer change the application's definitions. Deploying
    an earlier release retires the later ones. This request does not check stored work:
    `quorate apps deploy` runs the plan first. Repeating the request changes nothing."""
    return await service.deploy_release(call.node, call.path("name"), call.body)


@routes.add(
    "POST",
    f"{APP_PATH}/promote",
    "Make current what a release's workers have announced",
    need=OPERATE_TENANT,
    problems=(*REFUSALS, "release_not_ready"),
)
async def promote_release(call: ApiRequest[wire.PromoteRequest, Query]) -> wire.PromotionView:
    """Until the release's workers serve its tasks and queues, the answer is `release_not_ready`,
    and nothing changes: repeat the request to wait for them. No release is retired. Stored
    incompatible work is listed in `unfit`, and waits. If a stored run would skip a new step,
    the answer is `conflict` unless `accept` has `skipped:WORKFLOW`. Repeating a successful request
    changes nothing."""
    return await service.promote_release(call.node, call.path("name"), call.body)


@routes.add(
    "POST",
    f"{APP_PATH}/retire",
    "Limit a release to the work that the current one cannot run",
    need=OPERATE_TENANT,
    problems=("conflict", "in_use"),
)
async def retire_release(call: ApiRequest[wire.RetireRequest, Query]) -> wire.AppView:
    """`releases` in the response says when the release's workers can stop. Repeating the request
    changes nothing."""
    return await service.retire_release(call.node, call.path("name"), call.body)


@routes.add(
    "PUT",
    f"{APP_PATH}/pin",
    "Keep one version current",
    need=OPERATE_TENANT,
    problems=("conflict",),
)
async def pin_version(call: ApiRequest[wire.PinRequest, Query]) -> wire.AppView:
    """Workers of other versions still run the submitted jobs that they can."""
    return await service.pin_version(call.node, call.path("name"), call.body.version)


@routes.add(
    "DELETE",
    f"{APP_PATH}/pin",
    "Let the current version follow the workers again",
    need=OPERATE_TENANT,
    problems=("conflict",),
    answer=wire.AppView,
    status=200,
)
async def unpin_version(call: ApiRequest[None, Query]) -> wire.AppView:
    return await service.unpin_version(call.node, call.path("name"))


@routes.add(
    "DELETE",
    APP_PATH,
    "Forget an application; its definitions stay, without an owner",
    need=OPERATE_TENANT,
    problems=("conflict",),
)
async def delete_app(call: ApiRequest[None, Query]) -> None:
    await service.delete_app(call.node, call.path("name"))
