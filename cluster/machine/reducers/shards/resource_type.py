"""The audit views of the shard map."""

from typing import Any

from cluster.machine.reducers.registry import audit_view
from cluster.machine.reducers.shards.shard_map import shard_map
from cluster.machine.state import State
from cluster.machine.stored.shards.resource_type import SHARD_MAP_TYPE


@audit_view(SHARD_MAP_TYPE)
def _describe_shard_map(state: State, command: Any) -> tuple[str, Any]:
    row = shard_map(state)
    return "shard map", None if row is None else {"key": row.key, "cells": row.cells}
