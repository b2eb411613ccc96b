"""Replicated time and timers.

The state machine's only clock is the leader's timestamp in each log entry. `replicated_timers`
holds all timers, and `timer_handlers` handles those that are due. Time only moves forward, except
that `SetTimeBack` corrects a clock that ran ahead: see `state_timestamp_correction`. Timers fire in
the same order on every node.
"""
