"""The ready queues, which order the jobs that can be assigned next.

`ReadyQueues` is a projection that can always be rebuilt from the state. Its terms:

* A *lane* holds the ready jobs of one queue and task, with one FIFO (*level*) per priority.
* An *entry* (`QueueEntry`) stands for one job, or for similar jobs with consecutive ids.
* A `KeyedLane` holds jobs with keys. A *line* holds those of its jobs that have the same keys.
* An entry whose job is no longer ready is *stale*, and is dropped lazily.
"""
