"""Predicts when queues will be empty and whether schedules and workflows will finish in time.

`ForecastService` forks a child process. There, `build_input` builds a simulation input from the
state and the history, and `run_forecast` runs the simulation and builds the result. Nothing here
changes the state. The simulation itself is the module `discrete_time_model`, which uses no clock,
randomness or I/O.

A *lane* is a (queue, task) pair. A *kind* (`JobKind`) is a class of jobs that the simulation treats
as equal. A *part* (`DependencyNode`) is a group of jobs whose finish time is tracked, such as a
workflow step.
"""
