"""Building blocks that all parts of the state machine use.

A `ResourceType` declares one kind of replicated resource: its tables, its commands, their feature
levels and their audit entries. A slow reducer is a `Yielding` generator, which yields so that the
event loop can run.

A table implements `Table` or `RecordTable`, so that snapshots, digests and clock corrections can
handle it generically. `KeyedTable` and `NamedTable` cover the common cases.
`PaginatedDict` adds iteration in key order, and `TenantUsage` counts rows for per-tenant quotas.

Invariants:

* A command type has only one reducer.
* The rows of a table are in the same order on every node.
* A `PaginatedDict` is changed only with `table[key] = row`, `del` and `pop`. Other methods of
  `dict` would bypass its index.
"""
