"""An SQL sensor gives its slot back if its table is locked or its query is too slow."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from quorate import RetryLater, sensors
from quorate.application.context import CURRENT, Context
from quorate.contrib.outbox.database_drivers import database_at

ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n"


@pytest.fixture(autouse=True)
def in_a_job() -> Iterator[None]:
    context = Context(1, 1, "t")
    token = CURRENT.set(lambda: context)
    yield
    CURRENT.reset(token)


@pytest.mark.real
@pytest.mark.parametrize(
    ("server", "lock", "slow"),
    [
        ("postgresql", "LOCK TABLE orders", "SELECT pg_sleep(60)"),
        ("mariadb", "LOCK TABLES orders WRITE", "SELECT sum(seq % 7) FROM seq_1_to_99999999999"),
    ],
)
def test_a_server_stops_the_query(
    request: pytest.FixtureRequest, server: str, lock: str, slow: str
) -> None:
    url = request.getfixturevalue(server).url
    sensor = sensors.sql(url, "SELECT count(*) + 1 FROM orders")
    with closing(database_at(url).connect()) as other:
        for statement in ("CREATE TABLE orders (id int)", "COMMIT", "BEGIN", lock):
            other.cursor().execute(statement)
        with pytest.raises(RetryLater, match="has locked"):
            sensor.wait_sync(timeout="1h")
        other.cursor().execute("UNLOCK TABLES" if server == "mariadb" else "COMMIT")
    assert sensor.wait_sync(timeout="1h") == (1,)
    with pytest.raises(sensors.SensorTimeout, match="did not finish within 2 seconds"):
        sensors.sql(url, slow).wait_sync(timeout=1)


@pytest.mark.parametrize(("scheme", "driver"), [("sqlite", "sqlite3"), ("duckdb", "duckdb")])
def test_a_query_on_a_file_is_interrupted(tmp_path: Path, scheme: str, driver: str) -> None:
    pytest.importorskip(driver).connect(str(tmp_path / "shop.db")).close()
    with pytest.raises(sensors.SensorTimeout, match="did not finish"):
        sensors.sql(f"{scheme}:///{tmp_path}/shop.db", ENDLESS).wait_sync(timeout=1)
