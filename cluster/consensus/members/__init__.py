"""Cluster membership, and the identity of data folders.

`MemberList` is one Raft configuration, `MemberTracker` tracks the configuration in effect on this
node, and `MembershipChanger` makes changes on the leader, one voter at a time.

Each member is bound to the id of its data folder, so a node that lost its disk cannot vote again.
Each folder also belongs to one incarnation of the cluster (see `incarnation.py`).
"""
