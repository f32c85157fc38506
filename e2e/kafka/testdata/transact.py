"""Copies the topic "in" to "out" in transactions, and aborts every fifth. Usage: transact.py BROKERS ID"""

import itertools
import sys
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, Producer

servers = {"bootstrap.servers": sys.argv[1]}


def retry(call, *args):
    while True:
        try:
            return call(*args)
        except KafkaException as error:
            print(error, file=sys.stderr)
            if not error.args[0].retriable():
                raise


def send_offsets():
    """Raises TimeoutError if librdkafka waits for a failed coordinator, which it can do forever (its issue 5511)."""
    positions = consumer.position(consumer.assignment())
    sending = pool.submit(retry, producer.send_offsets_to_transaction, positions, consumer.consumer_group_metadata())
    sending.result(timeout=6)


def start_producer():
    started = Producer({**servers, "transactional.id": sys.argv[2], "transaction.timeout.ms": 6000})
    retry(started.init_transactions)
    return started


def copy(records, commit):
    """Returns whether the transaction has committed."""
    try:
        producer.begin_transaction()
        for record in records:
            producer.produce("out", record.value(), record.key(), partition=record.partition())
        send_offsets()
        if commit:
            retry(producer.commit_transaction)
            return True
        producer.flush()
    except KafkaException as error:
        if not error.args[0].txn_requires_abort() and error.args[0].code() != KafkaError._STATE:
            raise
    retry(producer.abort_transaction)
    return False


def rewind():
    for partition in consumer.committed(consumer.assignment()):
        if partition.offset < 0:
            partition.offset = OFFSET_BEGINNING
        consumer.seek(partition)


batch, pool = [], ThreadPoolExecutor(100)
producer = start_producer()
group = {"group.id": "g", "session.timeout.ms": 6000, "heartbeat.interval.ms": 500}
consumer = Consumer({**servers, **group, "auto.offset.reset": "earliest", "enable.auto.commit": False})
consumer.subscribe(["in"], on_revoke=lambda *_: batch.clear())
for number in itertools.count(1):
    batch.clear()
    # A rebalance inside poll clears the batch, which consume would return with revoked records.
    while (record := consumer.poll(0 if batch else 1)) is not None or not batch:
        if record is not None and record.error():
            print(record.error(), file=sys.stderr)
        elif record is not None:
            batch.append(record)
    try:
        if copy(batch, number % 5 != 0):
            continue
    except TimeoutError:
        print("replacing the producer", file=sys.stderr)
        producer = start_producer()
    except KafkaException as error:
        if error.args[0].code() != KafkaError._FENCED:  # the transaction has timed out
            raise
        producer = start_producer()
    rewind()
