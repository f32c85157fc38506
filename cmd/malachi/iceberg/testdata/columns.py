"""Queries each column of tables and typed exports with DuckDB. Usage: DIRECTORY...

Prints one JSON object with a result for each directory, which ../columns_test.go describes.
"""

import json
import sys
from pathlib import Path
from typing import Any

import duckdb
from duckdb.sqltypes import DuckDBPyType
from duckdb_extensions import import_extension

type Json = dict[str, Any]

OWN_COLUMNS = {
    "_key",
    "_key_bytes",
    "_value",
    "_value_bytes",
    "_headers",
    "_time",
    "_append_time",
    "_id",
    "_sequence",
    "_partition",
    "_kafka_partition",
    "_tombstone",
    "_schema_id",
    "_error",
}

# The text of a value v, for the types that need more than a cast.
TEXTS = {
    "struct": "'record'",
    "list": "len(v)::VARCHAR",
    "map": "cardinality(v)::VARCHAR",
    "blob": "lower(hex(v))",
    "timestamp with time zone": ("rtrim(rtrim(strftime(v::TIMESTAMP, '%Y-%m-%dT%H:%M:%S.%f'), '0'), '.') || 'Z'"),
}


def quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def read_column(db: duckdb.DuckDBPyConnection, source: str, of: DuckDBPyType, declared: Json) -> Json:
    """Describes the values v of a query, which also returns their places.

    declared is the column's type in the Iceberg schema if that is nested, and otherwise empty.
    """
    text = TEXTS.get(of.id, "v::VARCHAR")
    cells = db.execute(f"SELECT _place, {text} FROM ({source}) WHERE v IS NOT NULL").fetchall()
    column: Json = {"type": of.id, "cells": dict(cells)}
    if of.id == "struct":
        column["fields"] = read_fields(db, source, "v.", of.children, declared)
    elif of.id == "list":
        place = "_place || '[' || generate_subscripts(v, 1) || ']'"
        items = f"SELECT {place} AS _place, unnest(v) AS v FROM ({source})"
        column["items"] = read_column(db, items, of.children[0][1], enter(declared, "element"))
    elif of.id == "map":
        place = "_place || '[' || unnest(map_keys(v)) || ']'"
        items = f"SELECT {place} AS _place, unnest(map_values(v)) AS v FROM ({source})"
        column["items"] = read_column(db, items, of.children[1][1], enter(declared, "value"))
    return column


def enter(declared: Json, member: str) -> Json:
    """Returns a nested type of an Iceberg schema, or nothing for a primitive type."""
    nested = declared.get(member)
    return nested if isinstance(nested, dict) else {}


def read_fields(
    db: duckdb.DuckDBPyConnection,
    source: str,
    prefix: str,
    fields: list[tuple[str, DuckDBPyType]],
    declared: Json,
) -> list[Json]:
    by_name = {field["name"]: field for field in declared.get("fields", [])}
    columns = []
    for name, of in fields:
        field = by_name.get(name, {})
        values = f"SELECT _place, {prefix}{quote(name)} AS v FROM ({source})"
        column = read_column(db, values, of, enter(field, "type"))
        columns.append(column | {"name": name, "doc": field.get("doc", "")})
    return columns


def load_schema(table: Path) -> Json:
    version = (table / "metadata/version-hint.text").read_text().strip()
    metadata = json.loads((table / f"metadata/v{version}.metadata.json").read_text())
    return next(s for s in metadata["schemas"] if s["schema-id"] == metadata["current-schema-id"])


def read_rows(db: duckdb.DuckDBPyConnection, directory: Path) -> Json:
    if (directory / "metadata").is_dir():
        scan = f"iceberg_scan('{directory}')"
        declared = load_schema(directory)
    elif any(directory.glob("date=*/*.parquet")):
        files = directory / "date=*/*.parquet"
        scan = f"read_parquet('{files}', union_by_name = true, hive_partitioning = false)"
        declared = {}
    else:
        return {}
    db.execute(f"CREATE OR REPLACE TABLE t AS FROM {scan}")
    table = db.table("t")
    fields = [f for f in zip(table.columns, table.types, strict=True) if f[0] not in OWN_COLUMNS]
    rows = "SELECT coalesce(_headers[1].value, _key) AS _place, * FROM t"
    labels = db.execute(f"SELECT _place FROM ({rows}) ORDER BY _sequence").fetchall()
    errors = db.execute(f"SELECT _place, _error FROM ({rows}) WHERE _error IS NOT NULL").fetchall()
    return {
        "labels": [label for (label,) in labels],
        "errors": dict(errors),
        "fields": read_fields(db, rows, "", fields, declared),
    }


def connect() -> duckdb.DuckDBPyConnection:
    db = duckdb.connect(config={"autoinstall_known_extensions": False, "threads": 1})
    db.execute("SET TimeZone = 'UTC'")
    for name in ("avro", "iceberg"):
        import_extension(name, con=db)
        db.load_extension(name)
    return db


def main() -> None:
    db = connect()
    results = {}
    for directory in sys.argv[1:]:
        try:
            results[directory] = read_rows(db, Path(directory))
        except duckdb.Error as error:
            results[directory] = {"failure": str(error).partition("\n")[0]}
            db = connect()  # an internal error makes the database unusable
    json.dump(results, sys.stdout)


if __name__ == "__main__":
    main()
