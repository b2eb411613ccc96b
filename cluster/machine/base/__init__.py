"""Building blocks that all parts of the state machine use.

`noun` declares a resource type, and `registry` has the reducer registry and the protocols of
tables. `named`, `ordered` and `tenant_quotas` provide tables with names, pagination and per-tenant
quotas. `steps` describes the generators with which long work yields to the event loop.
"""
