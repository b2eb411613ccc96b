"""A load changes only its own table, and leaves nothing in a session that a pooler shares."""

from __future__ import annotations

from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from tables_rig import Postgres, Shop

from quorate.tables import LoadRefused, Query, copy, start_anew
from tests.databases import skip_without

pytestmark = pytest.mark.real


TABLES = "SELECT tablename FROM pg_tables WHERE schemaname = 'public' ORDER BY 1"


@pytest.mark.parametrize(
    ("other", "message"),
    [
        ("CREATE TABLE other (id int REFERENCES orders ON DELETE CASCADE)", "other has ON DELETE"),
        ("CREATE TABLE other (id int REFERENCES orders ON DELETE SET NULL)", "SET NULL"),
        ("CREATE TABLE other (id int REFERENCES orders DEFERRABLE)", "keeps its old rows"),
        ("CREATE TABLE other () INHERITS (orders)", "other inherits"),
        (
            "CREATE TABLE other (id int); CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS "
            "'BEGIN DELETE FROM other; RETURN NULL; END';"
            "CREATE TRIGGER sweep AFTER DELETE ON orders EXECUTE FUNCTION f()",
            "trigger sweep",
        ),
    ],
)
def test_replace_never_changes_a_dependent_table(
    other: str, message: str, shop: Shop, pg: Postgres
) -> None:
    shop.sell(range(1, 4))
    pg.run(f"CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO orders VALUES (9); {other}")
    pg.run("INSERT INTO other VALUES (9)")
    with pytest.raises(LoadRefused, match=message):
        copy(shop.source, pg.table("orders"), replace=True)
    if "DEFERRABLE" not in other:
        with pytest.raises(LoadRefused, match=message):
            start_anew(pg.table("orders"))
    assert pg.run("SELECT id FROM ONLY orders") == pg.run("TABLE other") == [(9,)]
    assert not [name for (name,) in pg.run(TABLES) if name.startswith("quorate_loading")]


def test_replace_has_a_spare_table_of_its_own(shop: Shop, pg: Postgres) -> None:
    shop.sell(range(1, 4))
    pg.run(
        "CREATE TABLE orders_loading AS SELECT 7 AS id; CREATE VIEW v AS TABLE orders_loading;"
        "CREATE TABLE orders (id int PRIMARY KEY, up int REFERENCES orders ON DELETE CASCADE) "
        "PARTITION BY RANGE (id); CREATE TABLE part PARTITION OF orders DEFAULT"
    )
    for name in ("orders", "x" * 63, "x" * 63):
        copy(shop.source, pg.table(name), replace=True)
        assert pg.run(f"SELECT count(*) FROM {name}") == [(3,)]
    for name, message in (("x" * 64, "longer"), ("v", "view"), ("quorate_loads", "reserved")):
        with pytest.raises(LoadRefused, match=message):
            copy(shop.source, pg.table(name), replace=True)
    assert pg.run("TABLE orders_loading") == [(7,)]


@pytest.mark.counts_work
def test_long_headings_load_twice(pg: Postgres, tmp_path: Path) -> None:
    pytest.importorskip("duckdb")
    path, heading = tmp_path / "a.csv", "Größe " * 12
    for number in (1, 2):
        path.write_text(f"id,{heading}\n{number},a\n", encoding="utf-8")
        copy(str(path), pg.table("added"), by="id", key="id")
        copy(str(path), pg.table("replaced"), replace=True)
    assert (pg.run("TABLE added"), pg.run("TABLE replaced")) == ([(1, "a"), (2, "a")], [(2, "a")])
    path.write_text(f"id,{heading}1,{heading}2\n3,a,b\n", encoding="utf-8")
    with pytest.raises(LoadRefused, match="would both be loaded"):
        copy(str(path), pg.table("added"), by="id", key="id")


@pytest.mark.counts_work
@pytest.mark.parametrize("options", [{"by": "id"}, {"by": "at", "key": "id"}, {"replace": True}])
def test_identity_columns_take_the_ids_of_the_source(
    options: Any, shop: Shop, pg: Postgres
) -> None:
    shop.sell(range(5, 8))
    pg.run("CREATE TABLE t (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY)")
    for _ in range(2):
        copy(shop.source, pg.table("t"), **options)
    assert pg.run("SELECT id FROM t ORDER BY id") == [(5,), (6,), (7,)]
    pg.run("CREATE TABLE u (id int, amount int GENERATED ALWAYS AS (id * 2) STORED)")
    with pytest.raises(LoadRefused, match="generates the column 'amount'"):
        copy(shop.source, pg.table("u"), **options)


@pytest.mark.counts_work
def test_a_load_through_pgbouncer_leaves_no_session_state(
    postgresql_server: Any, postgresql: Any
) -> None:
    from chaos.live.databases import PgBouncer

    skip_without(PgBouncer)
    with ExitStack() as stack:
        direct = stack.enter_context(closing(Postgres(postgresql.url)))
        direct.run(
            "CREATE TABLE a AS SELECT id, '2026-01-01 23:00Z'::timestamptz AS at, "
            "0.1::float8 + 0.2 AS v FROM generate_series(1, 20) AS id"
        )
        settings = {
            "synchronous_commit": "off", "default_transaction_isolation": "serializable",
            "TimeZone": "Asia/Tokyo", "DateStyle": "German, DMY", "extra_float_digits": "0",
        }  # fmt: skip
        for name, value in settings.items():
            direct.run(f"ALTER DATABASE {postgresql.name} SET {name} = '{value}'")
        url = replace(postgresql, port=stack.enter_context(PgBouncer(postgresql_server)).port).url
        clients = [stack.enter_context(closing(Postgres(url))) for _ in range(PgBouncer.POOL_SIZE)]
        state = (
            f"SELECT {', '.join(f'current_setting({name!r})' for name in settings)}, "
            "(SELECT count(*) FROM pg_prepared_statements), "
            "(SELECT count(*) FROM pg_class WHERE relpersistence = 't')"
        )

        def sessions() -> list[Any]:
            """Open transactions occupy every server connection of the pool."""
            for client in clients:
                client.run("BEGIN")
            found = [client.run(state)[0] for client in clients]
            for client in clients:
                client.run("COMMIT")
            return found

        untouched = [(*settings.values(), 0, 0)] * len(clients)
        assert sessions() == untouched
        direct.run(
            "CREATE TABLE b (LIKE a, durable text DEFAULT current_setting('synchronous_commit'))"
        )
        source = Query(url, "SELECT *, at::date AS day FROM a")
        for _ in range(2):
            copy(source, f"{url}#b", by="at", key="id", batch=2)
        copy(source, f"{url}#c", replace=True)
        assert sessions() == untouched
        same = "SELECT count(*), min(day)::text, min(durable) FROM a JOIN b USING (id, at, v)"
        assert direct.run(same) == [(20, "2026-01-01", "on")]
