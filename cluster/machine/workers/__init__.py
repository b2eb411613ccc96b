"""Registered workers, and the requirements that jobs place on them.

`table` has the worker rows and commands. `placement` matches labels and resources, and `offers`
explains why no worker matches. `pools` remembers worker pools for scaling, and `rates` prices
attempts. Heartbeats are not replicated.
"""
