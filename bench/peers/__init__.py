"""Runs the same workloads on Quorate and on other schedulers and queues, for comparison."""
