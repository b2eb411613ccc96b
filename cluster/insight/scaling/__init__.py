"""Autoscaling advice: how many workers each pool needs, and which workers to drain.

`ScalingService` is the entry point. It combines the waiting jobs (`DemandGroup`), the worker pools
(`ScalingPool`) and the usual run times into a `SlotDemand` per pool. Jobs that a pause or a limit
blocks never cause a scale-up. The work runs on the event loop in short slices.
"""
