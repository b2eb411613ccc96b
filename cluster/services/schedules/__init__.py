"""Schedules, and the calendars that they use.

`request_to_plan` turns a request into a `TimingPlan`, `create_and_update` proposes it, and `render`
turns a stored schedule back into a response that is also a valid request. `next_runs_and_diff`
shows future runs, and `run_history` shows earlier runs and skipped occurrences. `policy.timing`
computes all fire times.
"""
