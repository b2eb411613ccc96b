"""Runs jobs as programs on the workers of a Dask cluster.

`DaskPayload` (task_payload.py) describes the program. `DaskEngine` (engine.py) implements `Engine`
for one job, and `DaskCluster` holds the connection to Dask's scheduler. The Dask task is published
as a named dataset, so it outlives the Quorate worker that submitted it.

The functions in remote_code.py run inside the Dask cluster. They must not import Quorate, which may
not be installed there.
"""
