"""Splits of cells under faults, in virtual time: `python -m chaos.sim --world splits`.

The nodes are the real `Node`, with Raft, journal, snapshots, history and API. Workers, clients and
the command `quorate cells split` are real too. They run on the simulated cluster of
`quorate.testing.simulation`, whose network has no TLS.

* `raft_storage` gives the nodes real Raft and real files.
* `tenants` has each tenant's load, and checks what became of it.
* `world` plans the faults, plays the operator, and checks who owns each tenant.
* `failover` adds a standby region, emptied disks and a recovery (`--failover`), with the load of
  `accounts`.
"""
