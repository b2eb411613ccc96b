"""/v1/rules: rules that start a job whenever a matching event is sent."""

from typing import Annotated, Any

import msgspec

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import DEFINE_QUEUE, OPERATE_TENANT, READ_TENANT
from cluster.services.base.pagination import NamesQuery
from cluster.services.base.parameters import Query, ReadQuery
from cluster.services.hooks import event_rules as service
from quorate.wire.base import Page
from quorate.wire.event_rules import RuleRequest, RuleView
from quorate.wire.parsing.encoded_attributes import RULE_TAG
from quorate.wire.parsing.job_fields import LABEL_CHARACTERS_MAX, Label

routes = Routes("events", cells=Cells.NAMED)
# The name must fit into the tag that each job gets.
NewName = Annotated[
    str, msgspec.Meta(min_length=1, max_length=LABEL_CHARACTERS_MAX - len(RULE_TAG))
]
ITEM_ROUTE: dict[str, Any] = {"path": "/v1/rules/{name}", "path_parameters": {"name": Label}}


@routes.add("GET", "/v1/rules", "List the rules by name", need=READ_TENANT)
async def list_rules(call: ApiRequest[None, NamesQuery]) -> Page[RuleView]:
    return await service.list_rules(call.node, call.query)


@routes.add("GET", summary="Show a rule", need=READ_TENANT, **ITEM_ROUTE)
async def get_rule(call: ApiRequest[None, ReadQuery]) -> RuleView:
    return service.get_rule(call.node, call.path("name"))


@routes.add(
    "PUT",
    summary="Create or replace a rule",
    need=DEFINE_QUEUE,
    path=ITEM_ROUTE["path"],
    path_parameters={"name": NewName},
)
async def put_rule(call: ApiRequest[RuleRequest, Query]) -> RuleView:
    """Each matching event that is sent afterwards starts the rule's job. A queue-scoped key can
    only store and replace rules whose jobs, including follow-up jobs, are all in its queues."""
    return await service.put_rule(call.node, call.path("name"), call.body)


@routes.add("DELETE", summary="Delete a rule", need=OPERATE_TENANT, **ITEM_ROUTE)
async def delete_rule(call: ApiRequest[None, Query]) -> None:
    await service.delete_rule(call.node, call.path("name"))
