"""Building blocks that all parts of the state machine use.

`resource_type` declares a resource type, and `reducer_registry` has the reducer registry and the
protocols of tables. `named_resources`, `dict_with_sorted_index` and `tenant_row_quotas` provide
tables with names, pagination and per-tenant quotas. `yielding_generators` describes the generators
with which long work yields to the event loop.
"""
