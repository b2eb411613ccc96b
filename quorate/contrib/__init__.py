"""The extensions that come with Quorate. You can skip them when you read the core.

    broker        a transport and a result backend for Celery
    django        a backend for `django.tasks`, a worker command and admin pages
    drill         `quorate drill`: failure drills on a running cluster
    engines       jobs on Docker, Podman, Kubernetes, Ray and Dask
    importers     `quorate schedules import`: the schedules of other schedulers
    integrations  Sentry, OpenTelemetry, Prometheus and structlog
    mcp           `quorate mcp`: a Model Context Protocol server
    outbox        jobs that commit in a transaction of the user's database
    sensors       tasks that wait for a file, a query, a URL or another schedule's run
    tables        incremental loads between databases and files

Programs import their public names from modules such as `quorate.sensors` and `quorate.django`.

Invariants, which `.importlinter` and `tests/quorate/public_api/test_extend.py` check:

* The core never imports an extension. It finds extensions in `quorate.extension_registry`.
* An extension imports only the public API, `quorate.extend`, the types of the HTTP API in
  `quorate.wire`, `quorate.system`, `quorate.run_installed_module` and other bundled extensions.
* An extension neither uses nor overrides a private attribute of an object of the core.
"""
