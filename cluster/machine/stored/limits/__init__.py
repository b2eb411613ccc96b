"""Concurrency limits, rate limits and circuit breakers, which delay the start of jobs.

A `Limit` is the configuration of one `LimitSubject`: a queue, task, tenant or key value.
`RateLimiters` holds the state of the rate limits, which use the generic cell rate algorithm (GCRA)
and need no timers. An open `Breaker` acts as a `Limit` that allows one probe job at a time.
An adaptive limit that outage errors have lowered has a `LoweredLimit` with its current value,
and a timer for its recovery. A `Budget` caps the costs of a key value in a calendar period.

Invariants: `reducers.limits.assignment_checks` enforces limits and breakers when an assignment is
applied, so they also hold across a change of leader. An admitted job takes everything that it needs
at once, and a refused job takes nothing.
"""
