"""Tests schedules that were removed from the code, and the queues that a worker serves."""

from quorate import Scheduler
from quorate.application import declaration_sync as declared
from quorate.deploys.deploying import deploy
from quorate.testing import local_node
from quorate.worker.served_tasks_and_queues import default_queues


def release(url: str, *names: str, name: str = "shop") -> Scheduler:
    app = Scheduler(url, name=name)
    for each in names:
        app.cron("0 3 * * *", id=each)(app.task(each)(lambda: None))
    return app


async def test_a_schedule_removed_from_the_code_can_be_pruned() -> None:
    async with local_node() as url:
        old, new = release(url, "clean", "report"), release(url, "report")
        other = release(url, "others", name="blog")
        assert await declared.prune(new, new.client) == []
        for app in (old, other):
            await app.sync_schedules()
        assert await declared.prune(new, new.client) == []  # The current version declares it.
        await deploy(new, new.client, release="2", accept=["callers:clean"])
        assert await declared.prune(new, new.client) == ["clean"]
        left = [view.schedule_id for view in await new.client.schedules.list()]
        assert sorted(left) == ["others", "report"]
        for app in (old, new, other):
            await app.close()


def test_workers_serve_the_queues_that_schedules_and_templates_name() -> None:
    app = Scheduler(name="shop")
    task = app.task("t")(lambda: None)
    app.cron("0 3 * * *", queue="night")(task)
    app.template(queue="reports")(task)
    assert default_queues(app) == ["default", "night", "reports"]
