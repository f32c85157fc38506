"""Writes a record to each topic with Confluent's serializers, and reads it back.

The arguments are two URLs of the registry, the Kafka brokers, and topics named FORMAT-MODE.
"""

import json
import pathlib
import sys
from typing import Any

from confluent_kafka import Consumer, Message, Producer, TopicPartition
from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient, header_schema_id_serializer
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, timestamp_pb2

MODES: dict[str, dict[str, Any]] = {
    "auto": {},
    "header": {"schema.id.serializer": header_schema_id_serializer},
    "lookup": {"auto.register.schemas": False},
    "latest": {"auto.register.schemas": False, "use.latest.version": True},
}
MONEY = {"cents": 1250, "unit": "EUR"}  # the Avro deserializer needs six bytes, even with a header
ORDER = {"note": "für Anna", "tags": {"a": 1}, "sum": MONEY}

# The schemas of money.avsc and order.avsc, with other forms of their names.
AVRO_MONEY = {
    "type": "record",
    "name": "shop.Money",
    "fields": [{"name": "cents", "type": "int"}, {"name": "unit", "type": "string"}],
}
AVRO_ORDER = {
    "type": "record",
    "name": "shop.Order",
    "doc": "What a customer has bought.",
    "fields": [
        {"name": "note", "type": "string"},
        {"name": "tags", "type": {"type": "map", "values": "int"}, "default": {}},
        {"name": "sum", "type": "shop.Money"},
    ],
}

# Standard input has what a Protobuf compiler makes of the .proto files.
POOL = descriptor_pool.DescriptorPool()
POOL.AddSerializedFile(timestamp_pb2.DESCRIPTOR.serialized_pb)
for file in descriptor_pb2.FileDescriptorSet.FromString(sys.stdin.buffer.read()).file:
    POOL.AddSerializedFile(file.SerializeToString())


def prepare(
    kind: str, is_key: bool, writer: SchemaRegistryClient, reader: SchemaRegistryClient, conf: dict[str, Any]
) -> tuple[Any, Any, Any]:
    """Returns a key or a value, its serializer, and its deserializer."""
    value = MONEY if is_key else ORDER
    reading = {"use.latest.version": conf.get("use.latest.version", False)}
    if kind == "avro":
        references = [] if is_key else [SchemaReference("shop.Money", "money.avsc", 1)]
        schema = Schema(json.dumps(AVRO_MONEY if is_key else AVRO_ORDER), "AVRO", references)
        return value, AvroSerializer(writer, schema, conf=conf), AvroDeserializer(reader, conf=reading)
    if kind == "json":
        references = [] if is_key else [SchemaReference("money.json", "money.json", 1)]
        text = pathlib.Path(__file__).with_name("money.json" if is_key else "order.json").read_text()
        schema = Schema(json.dumps(json.loads(text), sort_keys=True), "JSON", references)
        return value, JSONSerializer(schema, writer, conf=conf), JSONDeserializer(None, None, reader, reading)
    name = "Money" if is_key else {"protobuf": "Order", "nested": "Order.Line", "aftermap": "Cart.Line"}[kind]
    message = message_factory.GetMessageClass(POOL.FindMessageTypeByName("shop." + name))
    return (
        message(**({"sku": "x"} if name.endswith("Line") else value)),
        ProtobufSerializer(message, writer, conf),
        ProtobufDeserializer(message, reading, reader),
    )


def main() -> None:
    writer_url, reader_url, brokers, *topics = sys.argv[1:]
    producer = Producer({"bootstrap.servers": brokers})
    consumer = Consumer({"bootstrap.servers": brokers, "group.id": "unused", "enable.auto.commit": False})
    expected = {}
    for topic in topics:
        kind, mode = topic.split("-")
        writer, reader = SchemaRegistryClient({"url": writer_url}), SchemaRegistryClient({"url": reader_url})
        headers: list[tuple[str, bytes]] = []
        data = {}
        for field in (MessageField.KEY, MessageField.VALUE):
            value, serializer, deserializer = prepare(kind, field == MessageField.KEY, writer, reader, MODES[mode])
            data[field] = serializer(value, SerializationContext(topic, field, headers))
            expected[topic, field] = value, deserializer
        assert len(headers) == (2 if mode == "header" else 0), headers
        producer.produce(topic, data[MessageField.VALUE], data[MessageField.KEY], 0, check_delivery, headers=headers)
    assert producer.flush(60) == 0

    consumer.assign([TopicPartition(topic, 0, 0) for topic in topics])
    records = consumer.consume(len(topics), 60)
    assert len(records) == len(topics), records
    for record in records:
        assert record.error() is None, record.error()
        for field, stored in ((MessageField.KEY, record.key()), (MessageField.VALUE, record.value())):
            value, deserializer = expected[record.topic(), field]
            got = deserializer(stored, SerializationContext(record.topic(), field, record.headers()))
            assert got == value, (record.topic(), got, value)
    consumer.close()


def check_delivery(error: object, record: Message) -> None:
    assert error is None, (record.topic(), error)


main()
