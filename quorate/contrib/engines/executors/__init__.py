"""The executors through which a worker runs jobs on external engines.

`EngineExecutor` (base.py) is their base class, and each engine has one subclass for its built-in
task. The worker finds them in `extension_registry.HOOKS`, and loads them only for the engines that
it is configured to use. The core's `external_engine_function` runs a user's function through them.
"""
