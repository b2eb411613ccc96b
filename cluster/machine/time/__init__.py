"""Replicated time and timers.

The state machine's only clock is the leader's timestamp in each log entry. `wheel` holds all
timers, and `timer_handlers` handles those that are due. Time only moves forward, except that
`SetTimeBack` corrects a clock that ran ahead: see `setback`. Timers fire in the same order on every
node.
"""
