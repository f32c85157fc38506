"""Prints the Avro project's schema for interoperability tests, and a record from its library."""

import base64
import io
import json
import pathlib

import avro.io
import avro.schema

text = pathlib.Path(avro.__file__).with_name("interop.avsc").read_text()
record = {
    "intField": -(2**31),
    "longField": 2**63 - 1,
    "stringField": "für",
    "boolField": True,
    "floatField": 1.5,
    "doubleField": -0.1,
    "bytesField": b"\x00\xff",
    "nullField": None,
    "arrayField": [5.0, 0.25],
    "mapField": {"a": {"label": "b"}},
    "unionField": [b"x"],
    "enumField": "C",
    "fixedField": b"0123456789abcdef",
    "recordField": {"label": "root", "children": [{"label": "leaf", "children": []}]},
}
payload = io.BytesIO()
avro.io.DatumWriter(avro.schema.parse(text)).write(record, avro.io.BinaryEncoder(payload))
print(json.dumps({"text": text, "payload": base64.b64encode(payload.getvalue()).decode()}))
