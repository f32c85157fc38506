"""A client for TestConsumersReadInTheirZone. Usage: rack.py BROKER ZONE COUNT OFFSET..."""

import sys

from confluent_kafka import Consumer, TopicPartition

broker, zone, count, *offsets = sys.argv[1:]
consumer = Consumer(
    {
        "bootstrap.servers": broker,
        "client.rack": zone,
        "group.id": "g",
        "enable.auto.commit": False,
        "auto.offset.reset": "earliest",
        "fetch.wait.max.ms": 100,
    }
)


def print_records() -> None:
    for _ in range(int(count)):
        message = consumer.poll()
        if message.error():
            sys.exit(str(message.error()))
        print(message.value().decode())


partitions = consumer.list_topics("t").topics["t"].partitions
consumer.assign([TopicPartition("t", number) for number in partitions])
print_records()
for offset in offsets:
    for number in partitions:
        consumer.seek(TopicPartition("t", number, int(offset)))
    print_records()
consumer.close()
