"""Runs jobs on external engines: Docker, Podman, Kubernetes, Dask and Ray.

The engine runs the job's program, while a Quorate worker holds the job and follows the program's
log. If that worker dies, the program continues, and another worker that can reach the engine
reattaches to it.

* `Engine` (base.py) is the interface that the subpackages `containers`, `kubernetes`, `dask` and
  `ray` implement. `base.run_on_engine` starts or adopts the work and follows it to its end.
* `ExternalRun` (external_run_tracking.py) records the start and the outcome of each run in the
  cluster.
* `ProgramOutput` (program_output_parser.py) turns the program's output into the job's log,
  progress, checkpoints and result.
* `OrphanCleaner` (orphan_cleanup.py) removes work that no job needs any more.
* The subpackage `executors` connects each engine to the worker as a built-in task.

Invariants:

* The name of the work is saved before the engine creates it, so a later attempt adopts the work
  instead of starting a second copy.
* The outcome is saved before the work is removed from the engine.
"""
