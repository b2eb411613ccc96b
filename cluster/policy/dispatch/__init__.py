"""Decides which jobs may start, in which order and on which workers.

The dispatcher, immediate dispatch and the `reason` of a pending job all evaluate the same gates on
the same `GateInputs`, so they agree.

A `Gate` is a condition that can block a due job, such as a pause or a limit. `FairShares` keeps the
fair-share accounts of a queue. `Rendezvous` maps keys to workers by consistent hashing.
`PreemptionCost` determines whether a job prefers a spot worker.
"""

from .gates import ExhaustedResource, GateInputs, blocking_gates, exhausted_resources, may_start

__all__ = ["ExhaustedResource", "GateInputs", "blocking_gates", "exhausted_resources", "may_start"]
