"""Declares the tables and commands of the controls of queues and tasks."""

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import LEVEL_5, LEVEL_19
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.tenant_row_quotas import table_full_message
from cluster.machine.stored.queues.commands import SetControl
from cluster.machine.stored.queues.tables import CONTROLS_MAX, CONTROLS_SHARE, Controls

QUEUE_TYPE = ResourceType(
    name="queue",
    level=LEVEL_5,
    later={
        LEVEL_19: (
            "Control.windows",
            "Control.timezone",
            "SetControl.windows",
            "SetControl.timezone",
        )
    },
    counts_as="definitions",
    tables=(Controls,),
    audited={SetControl: "change"},
    of_tenants=("queue", "task"),
    refusals={
        Rejected.FULL: (
            "conflict",
            table_full_message(
                "paused or bounded queues and tasks",
                CONTROLS_MAX,
                CONTROLS_SHARE,
                "Resume one, or remove its bound, first.",
            ),
        )
    },
)
