"""Runs whole clusters in virtual time. Users' tests enter through `simulated`, and the project's
own simulator, `chaos.sim`, runs its workloads on the same `cluster.Cluster`.

`time_and_fault_control` is the interface for tests. `patch_running_loop` provides virtual time, and
`network` provides in-memory connections. `node` simulates crashes and restarts, and
`replicated_log` replaces Raft. Nodes and workers run their real code. Only one thread runs at a
time and all randomness is seeded, so a seed always gives the same run.
"""


class Stuck(RuntimeError):
    """A simulated test waits for something that can never happen, or would run for hours."""
