"""An application keeps its declared workflows, but not those that were built for one run."""

import gc

from quorate import Scheduler
from quorate.application.manifest import manifest_of
from quorate.application.workflow_functions import DECLARED_FLOWS_MAX
from quorate.testing import eager


def application() -> Scheduler:
    app = Scheduler("http://127.0.0.1:1", name="shop")

    @app.task()
    def pack() -> None: ...

    @app.task()
    def plan() -> None:
        app.workflow("inside a job").add(pack)

    return app


def declared(app: Scheduler) -> list[str]:
    gc.collect()
    return [*manifest_of(app, None).workflows]


def test_a_factory_may_drop_its_workflow() -> None:
    app = application()
    app.workflow("order").add(app.tasks["pack"])
    assert declared(app) == ["order"]


def test_a_workflow_for_one_run_is_not_kept() -> None:
    app = application()
    with eager(app, raises=True):
        flow = app.workflow("order 7")
        flow.add(app.tasks["pack"])
        flow.submit_sync()
        app.submit_sync("plan")
    del flow
    assert declared(app) == []


def test_the_kept_workflows_have_a_limit() -> None:
    app = application()
    for number in range(DECLARED_FLOWS_MAX + 5):
        app.workflow(f"order {number}")
    gc.collect()
    assert len(app._flows) == DECLARED_FLOWS_MAX
