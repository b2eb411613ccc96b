"""Registered workers, and the requirements that jobs place on them.

`table` has the worker rows and commands. `placement` matches labels and resources, and
`requirement_checks` explains why no worker matches. `pools` remembers worker pools for scaling, and
`prices` prices attempts. Heartbeats are not replicated.
"""
