"""A node's health: one list of checks, which every node runs on itself once a second.

A check has a *symptom* while its condition is violated, and *fails* once the symptom has lasted.
The status, the list of problems, the gauge `quorate_health_check_failing` and the transfers of
leadership all read these results. Readiness is separate: a full node is sick, and must still serve
the workers that drain it.

To add a check, add it to `checks.CHECKS`, and its kind of problem to `services.problems.kinds`.
"""
