"""The commands that run long-lived processes: `node`, `worker` and `dev`.

`node.py` replaces the current process with the server through exec. `worker.py` declares the
worker's flags, loads the application and runs a `Worker`, where necessary as a child of the
supervisor in `worker_supervisor.py`. `dev.py` runs a local cluster of child processes through
`DevCluster`.
"""
