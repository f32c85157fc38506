"""Runs the job at each URL on stdin with the asyncio API. All jobs share one event loop."""

import asyncio
import contextlib
import sys
import threading
from base64 import b64decode
from concurrent.futures import Future

import jobs

from malachi import (
    AsyncClient,
    AsyncConsumer,
    AsyncGroupConsumer,
    AsyncProducer,
    ConditionFailedError,
    MalachiError,
    Output,
    Record,
)
from malachi.v1.admin_pb import CreateTopicRequest


class Job:
    def __init__(self, url: str) -> None:
        self.url = url
        self.job = job = jobs.ask(url, "start")["job"]
        self.topic = job["topic"]
        self.client = client = AsyncClient(job["servers"], discovery=job["discovery"], credential=self.credential)
        self.output = AsyncProducer(client, job["output"]) if job.get("output") else None
        flush = self.output.flush if self.output else None
        options = jobs.member_options(job)
        self.member = AsyncGroupConsumer(client, self.topic, job["group"], before_commit=flush, **options)
        self.consumer = AsyncConsumer(client, self.topic, **jobs.consumer_options(job))
        self.unknown = False  # a cancellation now leaves the outcome of records unknown

    async def ask(self, kind: str, **fields: object) -> jobs.Message:
        """A reply may never come, and the threads of an executor would then delay the exit."""
        reply: Future[jobs.Message] = Future()
        reply.set_running_or_notify_cancel()
        threading.Thread(target=lambda: reply.set_result(jobs.ask(self.url, kind, **fields)), daemon=True).start()
        return await asyncio.wrap_future(reply)

    async def credential(self) -> str:
        return str((await self.ask("credential"))["token"])

    async def act(self, reply: jobs.Message) -> None:
        match reply.get("action"):
            case "throw":
                raise RuntimeError("the handler failed")
            case "cancel":
                self.task.cancel()
                await asyncio.sleep(0)
            case "stop":
                self.member.stop()
            case "commit":
                await self.member.commit()

    async def await_interrupt(self) -> None:
        await self.act(await self.ask("interrupt"))

    async def run(self) -> None:
        self.task = asyncio.create_task(getattr(self, self.job["op"].replace("-", "_"))())
        interrupt = asyncio.create_task(self.await_interrupt())
        error = None
        try:
            async with self.client:
                await self.task
        except asyncio.CancelledError:
            error = {"message": "canceled", "canceled": True, "unknown": self.unknown}
        except Exception as e:
            error = jobs.describe(e)
        interrupt.cancel()
        await self.ask("end", error=error, cursor=self.consumer.cursor)

    async def produce(self, *ignored: type[Exception]) -> None:
        producer = AsyncProducer(self.client, self.topic)
        while records := (await self.ask("next")).get("records"):
            for record in records:
                await producer.enqueue(**jobs.decode(record))
            self.unknown = True
            with contextlib.suppress(*ignored):
                await producer.flush()
            self.unknown = False
        await producer.close()

    async def produce_if(self) -> None:
        key, records = jobs.decode_conditional(await self.ask("next"))
        ids = await self.client.produce_if(self.topic, key, *records, last_id=self.job["lastId"] or None)
        await self.ask("stored", ids=ids)

    async def increment(self) -> None:
        async def add_one(_: int) -> list[str]:
            while True:
                last = await self.client.get(self.topic, "counter")
                count, last_id = (int(last.value), last.id) if last else (0, None)
                with contextlib.suppress(ConditionFailedError):
                    return await self.client.produce_if(self.topic, "counter", str(count + 1), last_id=last_id)

        await asyncio.gather(*map(add_one, range(self.job["count"])))

    async def flush(self) -> None:
        await self.produce(MalachiError)

    async def process(self, records: list[Record], reply: jobs.Message) -> None:
        if self.output and reply.get("action") not in ("throw", "cancel"):
            for record in records:
                await self.output.enqueue(
                    record.value, key=record.key, headers=record.headers, tombstone=record.tombstone
                )
        await self.act(reply)

    async def handle(self, record: Record) -> None:
        await self.process([record], await self.ask("record", record=jobs.encode(record)))

    async def copy(self, records: list[Record], out: Output) -> None:
        for topic in self.job["processInto"]:
            for record in records:
                out.add(topic, record.value, key=record.key)
        await self.act(await self.ask("batch", records=list(map(jobs.encode, records))))

    async def consume(self) -> None:
        async for record in self.consumer:
            await self.handle(record)

    async def get(self) -> None:
        if record := await self.client.get(self.topic, b64decode(self.job["filter"]["key"]), decode=self.job["decode"]):
            await self.handle(record)

    async def history(self) -> None:
        key = b64decode(self.job["filter"]["key"])
        async for record in self.client.history(self.topic, key, decode=self.job["decode"]):
            await self.handle(record)

    async def group(self) -> None:
        async with self.member as member:
            if self.job.get("processInto"):
                await member.process(self.copy)
            elif self.job.get("maxAttempts"):
                await member.handle(self.handle, **jobs.handler_options(self.job))
            elif self.job.get("batchRecords"):
                async for batch in member.batches(**jobs.batch_options(self.job)):
                    await self.process(batch, await self.ask("batch", records=list(map(jobs.encode, batch))))
            else:
                async for record in member:
                    await self.handle(record)
                if self.job.get("commitAfterLoop"):
                    await member.commit()

    async def create(self) -> None:
        await self.client.admin.create_topic(CreateTopicRequest(name=self.topic))

    async def bench_produce(self) -> None:
        pool = b64decode((await self.ask("next"))["records"][0]["value"])
        await self.ask("ready")
        async with AsyncProducer(self.client, self.topic) as producer:
            for i in range(self.job["count"]):
                at = i * 1024 % len(pool)
                await producer.enqueue(pool[at : at + 1024], key=str(i % 1000))

    async def bench_consume(self) -> None:
        await self.ask("ready")
        size = sum([len(record.value) async for record in AsyncConsumer(self.client, self.topic, exit_at_end=True)])
        if size != self.job["count"] * 1024:
            raise RuntimeError(f"read {size} bytes")

    async def bench_group(self) -> None:
        await self.ask("ready")
        remaining = self.job["count"] * 1024
        async with AsyncGroupConsumer(self.client, self.topic, self.job["group"]) as member:
            async for record in member:
                if not (remaining := remaining - len(record.value)):
                    member.stop()


loop = asyncio.new_event_loop()
threading.Thread(target=loop.run_forever, daemon=True).start()
running = [asyncio.run_coroutine_threadsafe(Job(line.strip()).run(), loop) for line in sys.stdin]
