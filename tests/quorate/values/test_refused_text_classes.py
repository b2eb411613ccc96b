"""A subclass of `str` is refused with a change that works."""

import json

import pytest

from quorate import PayloadInvalid, Scheduler
from quorate.testing import submitted


class SafeText(str):
    def __str__(self) -> str:  # Django's SafeString survives `str()` in this way.
        return self


def test_the_advice_removes_the_refusal() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")

    @app.task()
    def notify(data) -> None: ...

    data = {"url": SafeText("/orders/7")}
    with submitted(app) as jobs:
        with pytest.raises(PayloadInvalid, match=r"Send json.loads\(json.dumps\(value\)\)"):
            notify.submit_sync(data)
        notify.submit_sync(json.loads(json.dumps(data)))
    assert [job.payload for job in jobs] == [data]
