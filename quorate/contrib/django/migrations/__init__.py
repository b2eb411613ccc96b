"""The database migrations of Quorate's Django app.

`0001_outbox` creates the table of the transactional outbox, unless the table exists or the database
is not supported. It also declares the unmanaged model `Job`, which gives Django's admin its
permissions for jobs. That model has no table, because the cluster stores the jobs.
"""
