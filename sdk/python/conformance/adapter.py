"""Runs the job at each URL on stdin, as e2e/conformance/protocol describes."""

import json
import sys
import threading
import urllib.request
from base64 import b64decode, b64encode
from collections.abc import Iterable
from typing import Any

from malachi import Client, Code, Consumer, GroupConsumer, MalachiError, Producer, Record
from malachi.v1.admin_pb import CreateTopicRequest


class Job:
    def __init__(self, url: str) -> None:
        self.url = url
        self.job = job = self.ask("start")["job"]
        self.topic = self.job["topic"]
        self.cancel = threading.Event()
        self.client = Client(
            job["servers"], discovery=job["discovery"], credential=lambda: self.ask("credential")["token"]
        )
        self.member = GroupConsumer(
            self.client,
            self.topic,
            "g",
            session=job["sessionMs"] / 1000,
            max_records=job["maxRecords"],
            cancel=self.cancel,
        )
        self.consumer = Consumer(
            self.client,
            self.topic,
            start="latest" if job["latest"] else "earliest",
            cursor=job["cursor"],
            max_records=job["maxRecords"],
            exit_at_end=job["exitAtEnd"],
            fail_on_gap=True,
            cancel=self.cancel,
        )

    def ask(self, kind: str, **fields: object) -> dict[str, Any]:
        with urllib.request.urlopen(self.url, json.dumps({"type": kind, **fields}).encode()) as response:
            return dict(json.load(response))

    def act(self, reply: dict[str, Any]) -> None:
        match reply.get("action"):
            case "throw":
                raise RuntimeError("the handler failed")
            case "cancel":
                self.cancel.set()
            case "stop":
                self.member.stop()

    def run(self) -> None:
        threading.Thread(target=lambda: self.act(self.ask("interrupt")), daemon=True).start()
        error: dict[str, object] | None = None
        try:
            with self.client:
                getattr(self, self.job["op"].replace("-", "_"))()
        except MalachiError as e:
            canceled = e.code == Code.CANCELED
            error = {"message": str(e), "canceled": canceled, "reason": e.reason, "unknown": e.outcome_unknown}
        except Exception as e:
            error = {"message": repr(e)}
        self.ask("end", error=error, cursor=self.consumer.cursor)

    def produce(self) -> None:
        producer = Producer(self.client, self.topic)
        while records := self.ask("next").get("records"):
            for record in records:
                key = None if record["key"] is None else b64decode(record["key"])
                headers = [(header["key"], b64decode(header["value"])) for header in record.get("headers", [])]
                producer.enqueue(b64decode(record["value"]), key=key, headers=headers)
            producer.flush(cancel=self.cancel)
        producer.close()

    def handle(self, records: Iterable[Record]) -> None:
        for record in records:
            encoded = {
                "key": None if record.key is None else b64encode(record.key).decode(),
                "value": b64encode(record.value).decode(),
                "headers": [{"key": key, "value": b64encode(value).decode()} for key, value in record.headers],
            }
            self.act(self.ask("record", record=encoded))

    def consume(self) -> None:
        self.handle(self.consumer)

    def group(self) -> None:
        with self.member:
            self.handle(self.member)

    def create(self) -> None:
        self.client.admin.create_topic(CreateTopicRequest(name=self.topic))

    def bench_produce(self) -> None:
        pool = b64decode(self.ask("next")["records"][0]["value"])
        self.ask("ready")
        with Producer(self.client, self.topic) as producer:
            for i in range(self.job["count"]):
                at = i * 1024 % len(pool)
                producer.enqueue(pool[at : at + 1024], key=str(i % 1000))

    def bench_consume(self) -> None:
        self.ask("ready")
        size = sum(len(record.value) for record in Consumer(self.client, self.topic, exit_at_end=True))
        if size != self.job["count"] * 1024:
            raise RuntimeError(f"read {size} bytes")


for line in sys.stdin:
    threading.Thread(target=Job(line.strip()).run, daemon=True).start()
