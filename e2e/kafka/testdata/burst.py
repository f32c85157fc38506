"""A producer for TestBurstsOfDefaultClientsDisturbNobody. Usage: burst.py BROKER TOPIC KEY COUNT SIZE [INVALID]

With the topic INVALID, it is idempotent, and sends an invalid record there before each valid one.
It then stops at SIGTERM, and prints how many valid records it has sent.
"""

import os
import signal
import sys
import threading
import time

from confluent_kafka import KafkaError, Producer

broker, topic, key, count, size, *invalid = sys.argv[1:]
value, failures, stopped = os.urandom(int(size)), [], threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopped.set())


def check_delivery(error, message):
    expected = None if message.topic() == topic else KafkaError.INVALID_TIMESTAMP
    if (error and error.code()) != expected:
        failures.append((message.topic(), error))


config = {
    "bootstrap.servers": broker,
    "security.protocol": "SASL_PLAINTEXT",
    "sasl.mechanism": "PLAIN",
    "sasl.username": "any",
    "sasl.password": key,
    "on_delivery": check_delivery,
    "error_cb": failures.append,  # such as a disconnect
}
if invalid:
    config["enable.idempotence"] = True
producer, sent = Producer(config), 0
while sent < int(count) and not stopped.is_set():
    if invalid:
        stopped.wait(0.2)
        producer.produce(invalid[0], value, timestamp=time.time_ns() // 1000)  # microseconds
    producer.produce(topic, value, key=str(sent))
    producer.poll(0)
    sent += 1
producer.flush()
print(sent)
if failures:
    sys.exit(f"{len(failures)} failures: {failures[:5]}")
