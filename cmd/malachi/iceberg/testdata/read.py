"""Prints the rows of a table as JSON. Usage: duckdb|pyiceberg LOCATION [QUERY]"""

import json
import os
import sys

import duckdb
from duckdb_extensions import import_extension
from pyiceberg.table import StaticTable

engine, location = sys.argv[1:3]
endpoint = os.environ.get("TEST_S3_ENDPOINT", "")
db = duckdb.connect(config={"autoinstall_known_extensions": False})
db.sql("SET TimeZone = 'UTC'")
if engine == "duckdb":
    for name in ("avro", "httpfs", "iceberg"):
        import_extension(name, con=db)
        db.load_extension(name)
    if endpoint:
        db.sql(
            f"CREATE SECRET (TYPE s3, KEY_ID '{os.environ['AWS_ACCESS_KEY_ID']}', "
            f"SECRET '{os.environ['AWS_SECRET_ACCESS_KEY']}', "
            f"ENDPOINT '{endpoint.removeprefix('http://')}', URL_STYLE path, USE_SSL false, "
            "REGION 'us-east-1')"
        )
    db.sql(f"CREATE VIEW t AS FROM iceberg_scan('{location}')")
else:
    properties = {"s3.endpoint": endpoint, "s3.region": "us-east-1"} if endpoint else {}
    db.register("t", StaticTable.from_metadata(location, properties).scan().to_arrow())
query = sys.argv[3] if len(sys.argv) > 3 else "FROM t ORDER BY _sequence"
for (row,) in db.sql(f"SELECT to_json(q) FROM ({query}) q").fetchall():
    print("row", json.dumps(json.loads(row)))
