"""Times every feature through each interface that users call: `python -m bench.breadth`.

A *workload* is a function in `subjects` that uses one feature and checks the outcome. It yields one
*row* for each of its sizes, interfaces and set-ups. A *set-up* is a set of servers with a worker
and a driver process, which runs the workloads. The benchmark's own process only reads the CPU time
of those processes, before and after each workload's `timed` block.

Workloads use only public names, so that they also run on the last release. They run in the
environment of Celery too, so `workload`, `driver` and `subjects.celery` import no Quorate.
"""
