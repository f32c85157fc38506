"""A client for TestClientsResumeInAGroup. Usage: client.py LIBRARY BROKER NAME FIRST"""

import sys

import confluent_kafka
import kafka

library, broker, name, first = sys.argv[1:]
values = [b"%d" % (int(first) + i) for i in range(100)]

if library == "confluent-kafka":
    producer = confluent_kafka.Producer({"bootstrap.servers": broker, "enable.idempotence": True})
    for value in values:
        producer.produce(name, value, key=value)
    producer.flush()
    consumer = confluent_kafka.Consumer(
        {"bootstrap.servers": broker, "group.id": name, "auto.offset.reset": "earliest"}
    )
    consumer.subscribe([name])
    for _ in values:
        print(consumer.poll().value().decode())
else:
    producer = kafka.KafkaProducer(bootstrap_servers=broker)
    for value in values:
        producer.send(name, value, key=value)
    producer.close()
    consumer = kafka.KafkaConsumer(name, bootstrap_servers=broker, group_id=name, auto_offset_reset="earliest")
    for _ in values:
        print(next(consumer).value.decode())
consumer.close()
