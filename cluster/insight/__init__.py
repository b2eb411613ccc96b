"""Read-only analyses of a cluster.

    forecast  predicts when queues will be empty and whether recurring work will end in time
    scaling   computes how many workers each pool needs, and which workers should leave
    replay    applies the retained log again in a separate process, to examine past incidents

Invariant: nothing here proposes a command, so nothing here changes the replicated state of a
running cluster. `.importlinter` forbids importing the proposer and the actors that use it.
"""
