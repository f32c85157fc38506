"""Changes tables in a directory with PyIceberg, as another engine would. Usage: LAKE EDIT...

An edit is TABLE:add:COLUMN, TABLE:delete:KEY, or TABLE:set:KEY:COLUMN[:TEXT]. Without TEXT, the
cell becomes null.
"""

import sys
import uuid
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
from pyiceberg.catalog.noop import NoopCatalog
from pyiceberg.expressions import AlwaysTrue
from pyiceberg.io.pyarrow import ArrowScan, parquet_file_to_data_file
from pyiceberg.table import CommitTableResponse, StaticTable, Table
from pyiceberg.table.update import TableRequirement, TableUpdate, update_table_metadata
from pyiceberg.types import StringType


class DirectoryCatalog(NoopCatalog):
    """Commits as the writer does without a catalog server. Nothing else may write meanwhile."""

    def open_table(self, directory: Path) -> Table:
        static = StaticTable.from_metadata(str(directory))
        name = ("lake", directory.name)
        return Table(name, static.metadata, static.metadata_location, static.io, self)

    def commit_table(
        self,
        table: Table,
        requirements: tuple[TableRequirement, ...],
        updates: tuple[TableUpdate, ...],
    ) -> CommitTableResponse:
        for requirement in requirements:
            requirement.validate(table.metadata)
        metadata = update_table_metadata(table.metadata, updates)
        hint = Path(self.properties["lake"], table.name()[-1], "metadata/version-hint.text")
        version = int(hint.read_text()) + 1
        file = hint.with_name(f"v{version}.metadata.json")
        file.write_text(metadata.model_dump_json())
        hint.write_text(str(version))
        return CommitTableResponse(metadata=metadata, metadata_location=str(file))


def edit_row(table: Table, key: str, cells: dict[str, str | None] | None) -> None:
    """Rewrites the file with a key's row. Without cells, it deletes the row.

    Table.overwrite would need a further package for the partitions by day.
    """
    schema = table.schema()
    scan = ArrowScan(table.metadata, table.io, schema, AlwaysTrue())
    for task in table.scan().plan_files():
        rows = scan.to_table([task]).to_pylist()
        if all(row["_key"] != key for row in rows):
            continue
        if cells is None:
            rows = [row for row in rows if row["_key"] != key]
        else:
            rows = [row | cells if row["_key"] == key else row for row in rows]
        path = f"{table.location()}/data/{uuid.uuid4()}.parquet"
        with table.io.new_output(path).create() as file:
            pq.write_table(pa.Table.from_pylist(rows, schema.as_arrow()), file)
        with table.transaction() as transaction, transaction.update_snapshot().overwrite() as files:
            files.delete_data_file(task.file)
            files.append_data_file(parquet_file_to_data_file(table.io, table.metadata, path))


def main() -> None:
    lake, *edits = sys.argv[1:]
    catalog = DirectoryCatalog("directory", lake=lake)
    for edit in edits:
        name, *words = edit.split(":")
        table = catalog.open_table(Path(lake, name))
        match words:
            case ["add", column]:
                table.update_schema().add_column(column, StringType()).commit()
            case ["delete", key]:
                edit_row(table, key, None)
            case ["set", key, column]:
                edit_row(table, key, {column: None})
            case ["set", key, column, text]:
                edit_row(table, key, {column: text})
            case _:
                sys.exit(f"unknown edit {edit}")


if __name__ == "__main__":
    main()
