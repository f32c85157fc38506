"""Runs the job at each URL on stdin, as e2e/conformance/protocol describes."""

import contextlib
import functools
import sys
import threading
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor

import jobs

from malachi import Client, ConditionFailedError, Consumer, GroupConsumer, MalachiError, Output, Producer, Record
from malachi.v1.admin_pb import CreateTopicRequest


class Job:
    def __init__(self, url: str) -> None:
        self.ask = functools.partial(jobs.ask, url)
        self.job = job = self.ask("start")["job"]
        self.topic = job["topic"]
        self.cancel = threading.Event()
        self.client = client = Client(
            job["servers"], discovery=job["discovery"], credential=lambda: self.ask("credential")["token"]
        )
        self.output = Producer(client, job["output"]) if job.get("output") else None
        flush = self.output.flush if self.output else None
        options = jobs.member_options(job)
        self.member = GroupConsumer(
            client, self.topic, job["group"], before_commit=flush, cancel=self.cancel, **options
        )
        self.consumer = Consumer(client, self.topic, cancel=self.cancel, **jobs.consumer_options(job))

    def act(self, reply: jobs.Message) -> None:
        match reply.get("action"):
            case "throw":
                raise RuntimeError("the handler failed")
            case "cancel":
                self.cancel.set()
            case "stop":
                self.member.stop()
            case "commit":
                self.member.commit()

    def run(self) -> None:
        threading.Thread(target=lambda: self.act(self.ask("interrupt")), daemon=True).start()
        error = None
        try:
            with self.client:
                getattr(self, self.job["op"].replace("-", "_"))()
        except Exception as e:
            error = jobs.describe(e)
        self.ask("end", error=error, cursor=self.consumer.cursor)

    def produce(self, *ignored: type[Exception]) -> None:
        producer = Producer(self.client, self.topic)
        while records := self.ask("next").get("records"):
            for record in records:
                producer.enqueue(**jobs.decode(record))
            with contextlib.suppress(*ignored):
                producer.flush(cancel=self.cancel)
        producer.close()

    def produce_if(self) -> None:
        key, records = jobs.decode_conditional(self.ask("next"))
        ids = self.client.produce_if(self.topic, key, *records, last_id=self.job["lastId"] or None)
        self.ask("stored", ids=ids)

    def increment(self) -> None:
        def add_one(_: int) -> list[str]:
            while True:
                last = self.client.get(self.topic, "counter")
                count, last_id = (int(last.value), last.id) if last else (0, None)
                with contextlib.suppress(ConditionFailedError):
                    return self.client.produce_if(self.topic, "counter", str(count + 1), last_id=last_id)

        with ThreadPoolExecutor(self.job["count"]) as pool:
            list(pool.map(add_one, range(self.job["count"])))

    def flush(self) -> None:
        self.produce(MalachiError)

    def process(self, records: list[Record], reply: jobs.Message) -> None:
        if self.output and reply.get("action") not in ("throw", "cancel"):
            for record in records:
                self.output.enqueue(record.value, key=record.key, headers=record.headers, tombstone=record.tombstone)
        self.act(reply)

    def handle(self, record: Record) -> None:
        self.process([record], self.ask("record", record=jobs.encode(record)))

    def copy(self, records: list[Record], out: Output) -> None:
        for topic in self.job["processInto"]:
            for record in records:
                out.add(topic, record.value, key=record.key)
        self.act(self.ask("batch", records=list(map(jobs.encode, records))))

    def consume(self) -> None:
        for record in self.consumer:
            self.handle(record)

    def get(self) -> None:
        if record := self.client.get(self.topic, b64decode(self.job["filter"]["key"]), decode=self.job["decode"]):
            self.handle(record)

    def history(self) -> None:
        for record in self.client.history(self.topic, b64decode(self.job["filter"]["key"]), decode=self.job["decode"]):
            self.handle(record)

    def group(self) -> None:
        with self.member as member:
            if self.job.get("processInto"):
                member.process(self.copy)
            elif self.job.get("maxAttempts"):
                member.handle(self.handle, **jobs.handler_options(self.job))
            elif self.job.get("batchRecords"):
                for batch in member.batches(**jobs.batch_options(self.job)):
                    self.process(batch, self.ask("batch", records=list(map(jobs.encode, batch))))
            else:
                for record in member:
                    self.handle(record)
                if self.job.get("commitAfterLoop"):
                    member.commit()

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

    def bench_group(self) -> None:
        self.ask("ready")
        remaining = self.job["count"] * 1024
        with GroupConsumer(self.client, self.topic, self.job["group"]) as member:
            for record in member:
                if not (remaining := remaining - len(record.value)):
                    member.stop()


for line in sys.stdin:
    threading.Thread(target=Job(line.strip()).run, daemon=True).start()
