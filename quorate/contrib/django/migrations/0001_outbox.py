"""Creates the outbox table in each supported database, and the admin's permissions for jobs."""

from typing import Any, ClassVar

from django.db import migrations, models

from ...outbox.table import DIALECTS, TABLE, table_sql


def create(apps: Any, schema_editor: Any) -> None:
    """Creates the table, unless `quorate outbox create` has already done so."""
    connection = schema_editor.connection
    if connection.vendor not in DIALECTS or TABLE in connection.introspection.table_names():
        return
    for statement in filter(str.strip, table_sql(connection.vendor).split(";")):
        schema_editor.execute(statement)


def remove(apps: Any, schema_editor: Any) -> None:
    if schema_editor.connection.vendor in DIALECTS:
        schema_editor.execute(f"DROP TABLE IF EXISTS {TABLE}")


class Migration(migrations.Migration):
    initial = True
    operations: ClassVar[list[Any]] = [
        migrations.RunPython(create, remove, atomic=False),  # MySQL has no transactional DDL.
        migrations.CreateModel(
            "Job",
            [("id", models.BigIntegerField(primary_key=True, serialize=False))],
            options={
                "managed": False,
                "default_permissions": ("view", "change"),
                "verbose_name": "job",
                "verbose_name_plural": "jobs",
            },
        ),
    ]
