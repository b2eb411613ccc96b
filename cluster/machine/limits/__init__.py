"""Concurrency limits, rate limits and circuit breakers, which delay the start of jobs.

`table` stores the configured `Limit` of each queue, task, tenant or key value. `rate_limiters`
holds the state of the rate limiters, and `circuit_breakers` the state of the circuit breakers.
`jobs.assignment_limit_checks` enforces all three when an assignment is applied, so the limits also
hold across a change of leader.
"""
