"""The functions that change or read the `State`, by subject.

A subject's reducers are in modules named after what they do. Where a subject has them, `views` has
its queries, and `resource_type` its audit views and the deletion of a tenant's rows. `apply`
imports every module here, and so registers those functions: see `registry`.

A subject whose reducers both call others and are called by them is divided. `journals` lies below
`jobs` and `durable`, `ledgers` below `workflows` and `schedules`, and `before_images` below `undo`.
"""
