"""Clusters in several regions: standby lag, switchover, the lease, failover and fencing.

A standby is a set of learners in another region. `RegionCoordinator` connects the parts:

* `region_coordinator.LagTracker` measures how far each member is behind the leader.
* `switchover_decisions` records the members' regions, moves the votes to another region (a
  switchover), and keeps the leader in the preferred region. It makes only ordinary, safe Raft
  changes.
* `new_generation_election` turns some members into the voters of a new generation. It knows nothing
  of regions.
* `failover` decides whether such an election (a *founding*) is safe, and which member starts it.
* `old_generation_fencing` stops the nodes that a founding has left behind.
* `emptied_node_fencing` stops a new cluster that forms at the addresses of those nodes.
* `lease` stops the previous generation before the next one can start.

Invariants:

* Under a lease, at most one generation acknowledges writes at any time.
* Only one region, the successor, fails over without force. If two regions fail over, both
  acknowledge writes until they meet, even under a lease. Exactly one of them is then fenced.
* A node whose log has entries that the newest generation lacks never joins that generation.
* A cluster without regions sends none of these messages, and writes no `RegionLayout`.
"""
