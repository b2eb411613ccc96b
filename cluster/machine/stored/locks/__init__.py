"""Named distributed locks with a time to live, a fencing token and a FIFO wait queue.

A lock with several *places* is a semaphore. A client takes one place, and a job takes one or more.
A job takes its locks when it is assigned and keeps them without a time to live, which would end
jobs that are merely slow. `locks.retention` says which of them it keeps between its attempts.

Each fencing token (`fence`) is larger than all earlier ones, so the protected resource can reject a
former owner. Owners cannot renew while the cluster is unavailable, so each gets its full time to
live again after a change of leader or an outage.
"""
