"""Raft's log replication, leader election and linearizable reads.

On the leader, `Proposals` queues new entries and `Replicator` sends and commits them. On a
follower, `AppendHandler` validates and stores them. `Applier` passes committed entries to the state
machine. `Election` adds pre-vote and leader stickiness, and `LinearizableReads` implements
ReadIndex. `SendQueue` holds back votes and acknowledgements until they are durable.
"""
