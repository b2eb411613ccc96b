"""The ready queues, which hold the jobs that can be assigned next.

`ReadyQueues` is a projection that can always be rebuilt from the state. Its terms:

* A *lane* holds the ready jobs of one queue and task, with one FIFO (*level*) per priority.
* An *entry* (`QueueEntry`) stands for one job, or for similar jobs with consecutive ids.
* An entry whose job is no longer ready is *stale*, and is dropped lazily.
* A `KeyedLane` holds the jobs with keys or with one set of worker requirements.
* A *line* is what the dispatcher orders: jobs that fit the same workers, and of which only the
  first competes with other jobs. It is a `Lane`, or a `KeyLine` of jobs with the same keys.
"""
