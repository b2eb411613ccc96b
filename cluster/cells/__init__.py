"""Cells: several clusters that share their API keys and answer under one address.

A cell is an ordinary cluster, and every tenant lives in exactly one cell. No job, lock or log entry
crosses cells, so cells share no bottleneck. The cell `home` manages the directory: the list of
cells, the tenants and their placements, the API keys and the sign-ons
(`cluster.machine.stored.cells`).

* `directory_replication` lets each cell's leader long-poll `home` and commit the differences to its
  own log. Every cell thus authenticates and routes by itself, also while `home` is down.
* `cluster_registry` records which cluster each cell is, so that a replaced cluster stops serving.
* `router` decides which cell a request concerns, and forwards the request there.
* `peer_cell_client` chooses a node of another cell, and sends requests to it.
* `node_integration` connects these parts, and keeps a restored cell idle until its directory is
  current, and `pauses_and_secrets` finds no difference from the other cells.
* `split_coordinator` moves tenants into a new cell, and `split_routes` has its HTTP API.
* `shard_routing` finds the cell of a sharded job. `shard_routes` changes the shard map, after
  `shard_survey` has found the work that the change would affect. `shard_comparison` compares
  the cells' surveys, and `shard_change` holds back keyed submissions meanwhile.
* `routes` has the HTTP API that adds cells and places tenants.

A node imports this package only when its state says that it is part of a group of cells, or when
somebody calls one of the routes. The rest of the node sees only `NodeParts.cells`.
"""
