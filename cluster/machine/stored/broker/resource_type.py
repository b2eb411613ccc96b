"""Declares the tables and commands of Celery's records."""

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import LEVEL_13, LEVEL_15, LEVEL_16
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.stored.broker.commands import DeleteRecords, PutRecord
from cluster.machine.stored.broker.tables import BrokerRecords

BROKER_RECORD_TYPE = ResourceType(
    name="broker record",
    level=LEVEL_13,
    counts_as="celery_results",
    tables=(BrokerRecords,),
    commands=(PutRecord, DeleteRecords),
    later={LEVEL_15: ("DeleteRecords.after_ms",), LEVEL_16: ("PutRecord.replaces",)},
    sealed={PutRecord: ("payload",)},
    tenant_prefixed=BrokerRecords,
    refusals={
        Rejected.CONFLICT: ("conflict", "The record is final. Delete it first."),
        Rejected.FULL: (
            "conflict",
            "The cluster has no room for more results of unfinished chords, and this tenant has "
            "used its guaranteed share. Nothing was stored. Use smaller chords or results, or give "
            "the nodes more memory and disk.",
        ),
    },
)
