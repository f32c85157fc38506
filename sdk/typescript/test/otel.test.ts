import assert from "node:assert/strict";
import { test } from "node:test";
import { context, SpanKind, SpanStatusCode, trace } from "@opentelemetry/api";
import { AsyncLocalStorageContextManager } from "@opentelemetry/context-async-hooks";
import { MeterProvider, MetricReader } from "@opentelemetry/sdk-metrics";
import { InMemorySpanExporter, SimpleSpanProcessor, TracerProvider } from "@opentelemetry/sdk-trace";
import { GroupConsumer, Producer, Reason } from "../src/index.js";
import { extractContext, openTelemetry } from "../src/otel.js";
import { FakeGroup } from "./fakegroup.js";

context.setGlobalContextManager(new AsyncLocalStorageContextManager().enable());

function start() {
  const exporter = new InMemorySpanExporter();
  const provider = new TracerProvider({ spanProcessors: [new SimpleSpanProcessor({ exporter })] });
  const broker = new FakeGroup({ tracer: openTelemetry(provider) });
  return { broker, provider, spans: () => exporter.getFinishedSpans(), producer: new Producer(broker.client, "t") };
}

test("one trace leads from the caller of send to each attempt of the handler", async () => {
  const { broker, provider, spans, producer } = start();
  await provider
    .getTracer("app")
    .startActiveSpan("request", (span) => producer.send({ value: "a" }).then(() => span.end()));
  broker.headers = { traceparent: broker.produced[0]?.traceparent ?? "" };
  broker.committed = 9;
  const active: unknown[] = [];
  const handler = () => {
    if (active.push(trace.getActiveSpan()?.spanContext().spanId) === 1) throw new RangeError();
  };
  await new GroupConsumer(broker.client, "t", "g", { exitAtEnd: true }).handle(handler, { minBackoffMs: 0 });

  const ids = spans().map((span) => span.spanContext().spanId);
  assert.deepEqual(
    spans().map(({ name, kind, parentSpanContext, status }) => [name, kind, parentSpanContext?.spanId, status.code]),
    [
      ["send t", SpanKind.PRODUCER, ids[1], SpanStatusCode.UNSET],
      ["request", SpanKind.INTERNAL, undefined, SpanStatusCode.UNSET],
      ["process t", SpanKind.CONSUMER, ids[0], SpanStatusCode.ERROR],
      ["process t", SpanKind.CONSUMER, ids[0], SpanStatusCode.UNSET],
    ],
  );
  assert.deepEqual(active, ids.slice(2));
  assert.equal(new Set(spans().map((span) => span.spanContext().traceId)).size, 1);
  assert.deepEqual(spans()[2]?.attributes, {
    "messaging.system": "malachi",
    "messaging.destination.name": "t",
    "messaging.operation.name": "process",
    "messaging.operation.type": "process",
    "messaging.consumer.group.name": "g",
    "messaging.message.id": "9",
    "error.type": "RangeError",
  });
});

test("a record keeps its own context, and a full one gets none", async () => {
  const { broker, spans, producer } = start();
  const traceparent = `00-${"a".repeat(32)}-${"b".repeat(16)}-01`;
  await producer.send({ value: "a", headers: { traceparent } });
  await producer.send({ value: "b", headers: Array.from({ length: 64 }, () => ({ key: "h", value: "" })) });
  assert.deepEqual(broker.produced, [
    { value: "a", traceparent },
    { value: "b", h: "" },
  ]);
  assert.equal(spans()[0]?.links[0]?.context.spanId, "b".repeat(16));
  const extract = (value: string) => trace.getSpanContext(extractContext({ headers: [{ key: "traceparent", value }] }));
  assert.equal(extract(traceparent)?.traceId, "a".repeat(32));
  for (const value of ["", `${traceparent}-0`, traceparent.replaceAll("a", "0")])
    assert.equal(extract(value), undefined);
});

test("the span of a failed record has its reason", async () => {
  const { broker, spans, producer } = start();
  broker.failNext.Produce = Reason.TOPIC_NOT_FOUND;
  await assert.rejects(producer.send({ value: "a" }));
  await assert.rejects(producer.send({ value: new Uint8Array(2 << 20) }));
  assert.deepEqual(
    spans().map(({ attributes }) => attributes["error.type"]),
    ["TOPIC_NOT_FOUND", "LIMIT_EXCEEDED"],
  );
});

test("an exception at the end of a span neither hides a failure nor stops the lane", async (t) => {
  const uncaught: unknown[] = [];
  t.mock.method(globalThis, "queueMicrotask", (callback: () => void) => {
    Promise.resolve()
      .then(callback)
      .catch((error: unknown) => uncaught.push(error));
  });
  const thrown = new Error("the span processor failed");
  const end = () => {
    throw thrown;
  };
  const broker = new FakeGroup({ tracer: { ...openTelemetry(), startSend: () => ({ headers: [], end }) } });
  const producer = new Producer(broker.client, "t");
  broker.failNext.Produce = Reason.TOPIC_NOT_FOUND;
  await producer.enqueue({ value: "a" });
  await assert.rejects(producer.flush(), { reason: Reason.TOPIC_NOT_FOUND });
  await producer.send({ value: "b" });
  assert.deepEqual(broker.produced, [{ value: "b" }]);
  assert.equal(uncaught[0], thrown);
});

class ManualReader extends MetricReader {
  protected onShutdown = () => Promise.resolve();
  protected onForceFlush = () => Promise.resolve();
}

test("metrics count the records without a tracer provider", async () => {
  const reader = new ManualReader();
  const broker = new FakeGroup({ tracer: openTelemetry(undefined, new MeterProvider({ readers: [reader] })) });
  broker.failNext.Produce = Reason.TOPIC_NOT_FOUND;
  await assert.rejects(new Producer(broker.client, "t").send({ value: "a" }));
  broker.committed = 8;
  await new GroupConsumer(broker.client, "t", "g", { exitAtEnd: true }).handle(() => undefined);
  const { resourceMetrics } = await reader.collect();
  const counts = resourceMetrics.scopeMetrics[0]?.metrics.flatMap(({ descriptor, dataPoints }) =>
    dataPoints.map(({ attributes, value }) => [
      descriptor.name,
      attributes["error.type"],
      typeof value === "number" ? value : value.count,
    ]),
  );
  assert.deepEqual(counts, [
    ["messaging.client.sent.messages", "TOPIC_NOT_FOUND", 1],
    ["messaging.client.operation.duration", "TOPIC_NOT_FOUND", 1],
    ["messaging.client.consumed.messages", undefined, 2],
    ["messaging.process.duration", undefined, 2],
  ]);
});
