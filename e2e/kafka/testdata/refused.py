"""Prints the errors of an unknown assignor and of a long transaction timeout. Usage: refused.py BROKER"""

import sys

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer

servers = {"bootstrap.servers": sys.argv[1]}
consumer = Consumer({**servers, "group.id": "g", "group.protocol": "consumer", "group.remote.assignor": "unknown"})
consumer.subscribe(["t"])
while (error := consumer.poll().error()).code() != KafkaError._FATAL:
    print(error)
print(error)
try:
    Producer({**servers, "transactional.id": "x", "transaction.timeout.ms": 7_200_000}).init_transactions()
except KafkaException as error:
    print(error)
