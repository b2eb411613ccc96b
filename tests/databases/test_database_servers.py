"""Tests that the database servers of other tests start empty and keep commits after kill -9."""

import pytest

from chaos.live.databases import SERVERS, Database
from tests.databases import skip_without

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]


@pytest.mark.counts_work
@pytest.mark.parametrize("kind", SERVERS)
def test_a_killed_server_comes_back_with_what_was_committed(kind: str) -> None:
    skip_without(SERVERS[kind])
    with SERVERS[kind]() as server:
        database = server.new_database()
        link = server.connect(database.name)
        cursor = link.cursor()
        cursor.execute("CREATE TABLE notes (text VARCHAR(9))")
        cursor.execute("INSERT INTO notes VALUES ('kept')")
        cursor.execute("BEGIN")
        cursor.execute("INSERT INTO notes VALUES ('lost')")
        server.kill()
        with pytest.raises(Exception, match=r"."):
            cursor.execute("COMMIT")
        server.start()
        after = server.connect(database.name).cursor()
        after.execute("SELECT text FROM notes")
        assert [*after.fetchall()] == [("kept",)]
    assert not server.folder.exists()


def test_each_test_gets_an_empty_database(postgresql: Database, mariadb: Database) -> None:
    import psycopg
    import pymysql

    with psycopg.connect(postgresql.url) as link:
        asked = "SELECT count(*) FROM pg_tables WHERE schemaname = 'public'"
        assert link.execute(asked).fetchone() == (0,)
    with (
        pymysql.connect(
            host=mariadb.host, port=mariadb.port, user=mariadb.user, database=mariadb.name
        ) as link,
        link.cursor() as cursor,
    ):
        assert cursor.execute("SHOW TABLES") == 0
