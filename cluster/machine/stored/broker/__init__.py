"""Named values with an expiry, for Celery's task states, chords, bindings and periodic tasks.

A *pinned* record belongs to unfinished work, such as a chord. It is never evicted, so a write is
refused at the limit. All other records describe tasks, and the oldest make room for new ones. A
small final record is usually a result that its job also has. Such records form an eviction queue of
their own, so that many of them do not displace a few large results, failures or saved groups.

Every name starts with its tenant and a dot. The name that has nothing after the dot marks a tenant
whose records were evicted, until the last of them would have expired.
"""
