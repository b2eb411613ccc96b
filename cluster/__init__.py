"""The server side of Quorate: a deterministic state machine, replicated with Raft.

The main types are `Node` (one cluster member) and `Settings` (its configuration). Each layer
imports only from the layers below it:

    main, node      the command line, and the class that builds and starts all parts
    cells/          routing between cells; loaded only when cells are used
    api/            the HTTP API and worker sockets (aiohttp)
    insight/        read-only analyses: forecast, scaling and log replay
    actors/         background tasks of the leader and of every node (asyncio)
    raft_state      connects the state machine to Raft; each log entry is a batch of commands
    startup/        checks before a node starts, and its Raft configuration
    backup/         backups and point-in-time restore
    state_memory/   keeps cold values on disk, and bounds the memory of a snapshot
    projections/    views that each node derives from effects: metrics, time series
    history/        this node's record of finished jobs, in SQLite
    machine/        the replicated state machine, without clock, randomness or I/O
    consensus/      Raft, based on pysyncobj: transport, journal, snapshots, safety guards
    policy/         pure decisions of the leader: dispatch, retries, fire times
    timerwheel, settings, clock, vitals, utils

To embed a node in another asyncio program:

    from quorate.node import Node

    async with Node.from_toml("node.toml") as node:
        await node.ready()
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from cluster.node import Node
    from cluster.settings import Settings, SettingsError

__all__ = ["Node", "Settings", "SettingsError"]


if not TYPE_CHECKING:  # With `__getattr__`, a type checker would accept misspelt names.

    def __getattr__(name: str) -> Any:
        """Load the public names on first use, so that `import cluster` costs nothing."""
        if name == "Node":
            from cluster.node import Node

            return Node
        if name in ("Settings", "SettingsError"):
            from cluster import settings

            return getattr(settings, name)
        raise AttributeError(f"module 'cluster' has no attribute {name!r}")
