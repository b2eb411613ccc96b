import ledger
from celery import Celery

app = Celery("rival", broker=ledger.REDIS)
WORKER = "celery -A on_celery worker -c 3 --without-mingle --without-gossip"

app.task(name="default")(ledger.fail)
app.task(name="retries", autoretry_for=(Exception,), default_retry_delay=0.1)(ledger.fail)
app.task(name="timeout", time_limit=1)(ledger.sleep)
app.task(name="soft_timeout", soft_time_limit=1)(ledger.sleep)
app.task(name="shutdown")(ledger.sleep)


@app.task(name="delay", bind=True)
def delay(self, case):
    if ledger.must_fail(case):
        raise self.retry(countdown=0.1)


@app.task(name="delay_with_none", bind=True)
def delay_with_none(self, case):
    if ledger.must_fail(case):
        raise self.retry(countdown=0.1, max_retries=None)


@app.task(name="endless", bind=True, max_retries=None)
def endless(self, case):
    if ledger.must_fail(case):
        raise self.retry(countdown=0.1)


def enqueue(case):
    app.tasks[case].delay(case)
