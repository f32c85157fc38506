"""Writes three orders, and reads them as a member of a consumer group."""

import os

from malachi import Client, GroupConsumer, MalachiError, Producer, Reason
from malachi.v1.admin_pb import CreateTopicRequest

SERVER = os.environ.get("MALACHI_SERVER", "http://127.0.0.1:4040")
TOPIC = "orders-python"

with Client(SERVER, credential=os.environ.get("MALACHI_KEY")) as client:
    try:
        client.admin.create_topic(CreateTopicRequest(name=TOPIC))
    except MalachiError as error:
        if error.reason != Reason.TOPIC_EXISTS:
            raise

    with Producer(client, TOPIC) as producer:  # its end waits until all three are durable
        for status in ("created", "paid", "shipped"):
            producer.enqueue(status, key="order-1")

    with GroupConsumer(client, TOPIC, "billing") as billing:
        for record in billing:
            print((record.key or b"").decode(), record.value.decode())
            if record.value == b"shipped":
                billing.stop()  # commits, so the next run starts after it
