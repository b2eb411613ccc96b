import ledger
from huey import RedisHuey, RetryTask

huey = RedisHuey("rival", url=ledger.REDIS)
WORKER = "huey_consumer on_huey.huey --workers 3 --worker-type process --max-delay 0.2"


def postpone(case):
    if ledger.must_fail(case):
        raise RetryTask


TASKS = {
    "default": huey.task(name="default")(ledger.fail),
    "retries": huey.task(name="retries", retries=2)(ledger.fail),
    "endless": huey.task(name="endless")(postpone),
    "timeout": huey.task(name="timeout", timeout=1)(ledger.sleep),
    "shutdown": huey.task(name="shutdown")(ledger.sleep),
    "shutdown_by_sigint": huey.task(name="shutdown_by_sigint")(ledger.sleep),
}


def enqueue(case):
    TASKS[case](case)
