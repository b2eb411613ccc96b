import dramatiq
import ledger
from dramatiq.brokers.redis import RedisBroker
from dramatiq.middleware import Retries, TimeLimit

dramatiq.set_broker(RedisBroker(url=ledger.REDIS))
WORKER = "dramatiq on_dramatiq --processes 1"
DEFAULTS = {"timeout": TimeLimit().time_limit / 1000, "retries": Retries().max_retries}


def delay(case):
    if ledger.must_fail(case):
        raise dramatiq.Retry(delay=100)


def actor(name, function, **options):
    return dramatiq.actor(function, actor_name=name, min_backoff=10, max_backoff=100, **options)


actor("default", ledger.fail)
actor("retries", ledger.fail, max_retries=2)
actor("delay", delay, max_retries=2)
actor("timeout_with_retries", ledger.sleep, time_limit=1000, max_retries=2)
actor("shutdown", ledger.sleep)


def enqueue(case):
    dramatiq.get_broker().get_actor(case).send(case)
