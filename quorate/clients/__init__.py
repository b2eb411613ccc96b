"""The client layer: the async and blocking clients of the HTTP API.

`Client` (client.py) has one attribute for each resource of the API (resources/), and `SyncClient`
(sync.py) offers the same methods without an event loop. A submission is a `JobRequest`
(job_request_builder.py). Concurrent submissions are joined into batches (submission_batching.py)
and sent by the `Transport` (transport.py), which retries and fails over between nodes. A `Handle`
(handle.py) waits for the job's result.

Invariants:

* This layer imports only `quorate.wire`, `quorate.system`, `quorate.utils`, `quorate.errors` and
  the extension registry. It sees the job in which it is called only as a `RunningJob`
  (current_job.py).
* This file imports nothing, so that importing one module does not load the HTTP client.
"""
