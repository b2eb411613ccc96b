"""Prepares rows for the target: applies the user's transform, then converts each value.

A row that fails is rejected with a reason, and the other rows continue.
"""

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from .column_types import (
    Column,
    ColumnKind,
    convert_column,
    convert_value,
    kind_of_values,
    unchecked_types,
)
from .database_connection import Row, SqlConnection
from .errors import LoadRefused

RowDict = dict[str, Any]
Made = Mapping[str, Any] | Iterable[Mapping[str, Any]] | None
# A transform that raises one of these rejects its row. Any other exception ends the load.
FAULTS = (ValueError, TypeError, LookupError, ArithmeticError, AttributeError)


class Reject(NamedTuple):
    """A rejected row as JSON. `origin` is the index of its source row in the batch, if known."""

    row: str
    reason: str
    origin: int | None


class Batch(NamedTuple):
    """The rows to write. `origins` has the index of each row's source row, if known."""

    rows: list[Row]
    origins: list[int | None]
    rejects: list[Reject]


def rejected_row_json(names: Iterable[str], row: Iterable[Any]) -> str:
    """Return a row as it is recorded in the table of rejected rows."""
    return json.dumps(
        dict(zip(names, row, strict=False)),
        ensure_ascii=False,
        default=lambda value: "\\x" + value.hex() if isinstance(value, bytes) else str(value),
    )


class RowConverter:
    """Turns batches of source rows into batches for the target."""

    def __init__(
        self,
        source: Sequence[Column],
        store: SqlConnection,
        fit: Callable[[Sequence[Column]], list[Column]],
        transform: Callable[[RowDict], Made] | None,
        transform_batch: Callable[[list[RowDict]], Iterable[Mapping[str, Any]]] | None,
        kinds: Mapping[str, ColumnKind],
        key: Sequence[str] = (),
    ) -> None:
        self._source, self._store, self._fit = list(source), store, fit
        self._transform, self._transform_batch = transform, transform_batch
        self._kinds, self._key = kinds, key
        self._columns: list[Column] = []  # as the source or the transform provides them
        self._target_columns: list[Column] = []  # the same columns as the target has them
        self._unchecked: list[frozenset[type]] = []

    def prepare(self, rows: list[Row]) -> Batch:
        """Transform and convert one batch. Missing columns are created in the target."""
        rejects: list[Reject] = []
        origins: list[int | None] = [*range(len(rows))]
        if self._transform or self._transform_batch:
            names = [column.name for column in self._source]
            source_dicts = [dict(zip(names, row, strict=True)) for row in rows]
            transformed, origins = self._transformed(source_dicts, rejects)
            # New columns are added in the order in which they first appear.
            output_names = [*dict.fromkeys(name for row in transformed for name in row)]
            self._register_columns(
                output_names, lambda name: (row.get(name) for row in transformed)
            )
            columns = [column.name for column in self._columns]
            rows = [tuple(map(row.get, columns)) for row in transformed]
        elif rows:
            self._require_known()
            indexes = {column.name: index for index, column in enumerate(self._source)}
            self._register_columns([*indexes], lambda name: (row[indexes[name]] for row in rows))
        batch = Batch(rows, origins, rejects)
        return self._convert_batch(batch) if rows else batch

    def finish(self) -> None:
        """Create the target table if the source had no rows.

        With a transform, the columns are unknown, so no table is created.
        """
        if not self._columns and not (self._transform or self._transform_batch):
            self._register_columns([column.name for column in self._source], lambda name: ())

    def _transformed(
        self, rows: list[RowDict], rejects: list[Reject]
    ) -> tuple[list[Mapping[str, Any]], list[int | None]]:
        """Return the rows that the user's functions make, and the origin of each."""
        if self._transform_batch:
            rows = [dict(row) for row in self._transform_batch(rows)]
        if not self._transform:
            return [*rows], [None] * len(rows)
        transformed: list[Mapping[str, Any]] = []
        origins: list[int | None] = []
        for index, row in enumerate(rows):
            original, origin = dict(row), None if self._transform_batch else index
            try:
                result = self._transform(row)
                if isinstance(result, Mapping):
                    transformed.append(result)
                    origins.append(origin)
                elif result is not None:
                    parts = self._require_distinct_keys([dict(each) for each in result])
                    transformed += parts
                    # Without a key, retrying one part would write the other parts twice.
                    origins += [origin if self._key or len(parts) == 1 else None] * len(parts)
            except FAULTS as error:
                text = rejected_row_json(original, original.values())
                rejects.append(Reject(text, f"{type(error).__name__}: {error}", origin))
        return transformed, origins

    def _require_known(self) -> None:
        names = [column.name for column in self._source]
        if unknown := [name for name in self._kinds if name not in names]:
            raise LoadRefused(
                f"`types` names {unknown[0]!r}, but the source has no such column. Its columns "
                f"are {', '.join(names)}."
            )

    def _require_distinct_keys(self, parts: list[RowDict]) -> list[RowDict]:
        """Return the rows that a transform made from one source row.

        Raises LoadRefused if two rows have the same key, because they would overwrite each other.
        """
        keys = {tuple(part.get(name) for name in self._key) for part in parts}
        if self._key and len(keys) < len(parts):
            raise LoadRefused(
                f"The transform returns several rows with the same {' and '.join(self._key)}, "
                "which would overwrite each other. Add the column that distinguishes them to `key`."
            )
        return parts

    def _register_columns(
        self, names: Sequence[str], values_of: Callable[[str], Iterable[Any]]
    ) -> None:
        """Determine the kinds of new columns. A new column takes its kind from `types`, from the
        source, or else from its values."""
        known = {column.name for column in self._columns}
        new = [name for name in names if name not in known]
        if not new:
            return
        sources = {column.name: column for column in self._source}
        for name in new:
            if not isinstance(name, str) or not name:
                raise LoadRefused(
                    f"{name!r} cannot be the name of a column. Use a non-empty string."
                )
            source = sources.get(name, Column(name, ColumnKind("")))
            kind = self._kinds.get(name) or source.kind
            if not kind.name:
                kind = kind_of_values(values_of(name))
            if kind.name == "decimal" and not kind.digits:
                kind = self._store.kind_for_decimals(list(values_of(name)))
            self._columns.append(source._replace(kind=kind))
        self._target_columns = self._fit(self._columns)
        is_untransformed = not (self._transform or self._transform_batch)
        self._unchecked = [
            unchecked_types(
                target_column.kind,
                sources[column.name].kind if is_untransformed else ColumnKind(""),
            )
            for target_column, column in zip(self._target_columns, self._columns, strict=True)
        ]

    def _convert_batch(self, batch: Batch) -> Batch:
        """Convert a batch's values to the kinds of their columns. This runs for every value of a
        load, so it checks whole columns where it can."""
        columns: list[Sequence[Any]] = list(zip(*batch.rows, strict=True))
        refused: dict[int, str] = {}
        is_changed = False
        for index, values in enumerate(columns):
            columns[index] = self._convert_column(index, values, refused)
            is_changed = is_changed or columns[index] is not values
        rows: list[Row] = list(zip(*columns, strict=True)) if is_changed else batch.rows
        if not refused:
            return batch._replace(rows=rows)
        names = [column.name for column in self._columns]
        for row_index, reason in sorted(refused.items()):
            text = rejected_row_json(names, batch.rows[row_index])
            batch.rejects.append(Reject(text, reason, batch.origins[row_index]))
        accepted = [row_index for row_index in range(len(rows)) if row_index not in refused]
        return Batch(
            [rows[index] for index in accepted],
            [batch.origins[index] for index in accepted],
            batch.rejects,
        )

    def _convert_column(
        self, column_index: int, values: Sequence[Any], refused: dict[int, str]
    ) -> Sequence[Any]:
        name, column = self._columns[column_index].name, self._target_columns[column_index]
        requested = self._kinds.get(name)
        if requested and requested.name != "text" and column.kind.name == "text":
            # SQLite stores several types as text. The values must still be of the requested type.
            values = _convert_each(column._replace(kind=requested), values, refused)
        types = set(map(type, values))
        if not types <= self._unchecked[column_index]:
            fast_result = convert_column(values, types, column.kind)
            values = fast_result or _convert_each(column, values, refused)
        for row_index, reason in self._store.refusals(column, values).items():
            refused.setdefault(row_index, f"{name}: {reason}")
        if name in self._key and None in values:
            for row_index, value in enumerate(values):
                if value is None:
                    refused.setdefault(row_index, f"{name}: a key cannot be NULL")
        return values


def _convert_each(column: Column, values: Sequence[Any], refused: dict[int, str]) -> list[Any]:
    results = []
    for row_index, value in enumerate(values):
        try:
            results.append(convert_value(value, column.kind))
        except ValueError as error:
            refused.setdefault(row_index, f"{column.name}: {error}")
            results.append(None)
    return results
