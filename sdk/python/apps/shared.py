"""A client and a producer that are created and used at import, before a server forks."""

import os

from malachi import Client, Producer

TOPIC = os.environ["TOPIC"]


def connect() -> Client:
    return Client(os.environ["MALACHI_SERVER"].split(","), credential=os.environ["MALACHI_KEY"])


client = connect()
producer = Producer(client, TOPIC)
producer.send("import")


def write() -> None:
    """Write a record in each way that a child process might."""
    producer.send("inherited producer")
    with Producer(client, TOPIC) as own:
        own.send("inherited client")
    with connect() as other, Producer(other, TOPIC) as own:
        own.send("new client")
