"""Declares the tables and commands of templates."""

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import LEVEL_10
from cluster.machine.base.named_resources import named_table_errors
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.stored.templates.commands import (
    ActivateTemplate,
    DeleteTemplate,
    ShareTemplate,
    StoreTemplate,
    TagTemplate,
)
from cluster.machine.stored.templates.rows import Template
from cluster.machine.stored.templates.tables import BYTES_MAX, BYTES_SHARE, TAGS_MAX, Templates


def _audit_fields(row: Template) -> dict[str, object]:
    return {"active": row.active, "tags": row.tags, "shared": row.shared}


TEMPLATE_TYPE = ResourceType(
    name="template",
    level=LEVEL_10,
    counts_as="definitions",
    tables=(Templates,),
    audited={
        StoreTemplate: "store",
        ActivateTemplate: "activate",
        TagTemplate: "tag",
        ShareTemplate: "share",
        DeleteTemplate: "delete",
    },
    shown=_audit_fields,
    of_tenants=("template",),
    sealed={StoreTemplate: ("content",)},
    refusals={
        **named_table_errors("template", "unknown_template", Templates),
        Rejected.FULL: (
            "conflict",
            f"A template has at most {TAGS_MAX} tags, and the cluster holds {Templates.rows_max:,} "
            f"templates with {BYTES_MAX >> 20} MiB in all. Beyond that, each tenant has a "
            f"guaranteed share of {Templates.rows_share} templates with {BYTES_SHARE >> 20} MiB. "
            "Nothing was stored. Delete a tag or a template first.",
        ),
    },
)
