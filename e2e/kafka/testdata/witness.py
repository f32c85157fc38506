"""A witness for owners_test.go. Usage: witness.py BROKERS PROTOCOL"""

import sys
import time

from confluent_kafka import Consumer


def printer(event):
    def report(_, partitions):
        for p in partitions:
            print(event, p.partition, time.time_ns() // 1000, flush=True)

    return report


brokers, protocol = sys.argv[1:]
consumer = Consumer(
    {
        "bootstrap.servers": brokers,
        "group.id": "g",
        "group.protocol": protocol,
        "auto.offset.reset": "earliest",
        "enable.auto.offset.store": False,
    }
)
consumer.subscribe(["t"], on_assign=printer("own"), on_revoke=printer("release"))
while True:
    message = consumer.poll(1)
    if message is None:
        continue
    if message.error():
        print(message.error(), file=sys.stderr)
        continue
    print("record", message.partition(), message.offset(), flush=True)
    consumer.store_offsets(message)
