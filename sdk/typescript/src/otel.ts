/** Traces and metrics with OpenTelemetry. Only this module needs `@opentelemetry/api`. */
import {
  type Attributes,
  type Context,
  context,
  createTraceState,
  isSpanContextValid,
  type Meter,
  metrics,
  type Span,
  type SpanContext,
  SpanKind,
  SpanStatusCode,
  trace,
} from "@opentelemetry/api";
import { Code } from "@connectrpc/connect";
import { MalachiError } from "./errors.js";
import { Reason } from "./gen/malachi/v1/common_pb.js";
import { text } from "./records.js";
import type { Tracer } from "./tracer.js";
import type { Header } from "./types.js";

const BUCKETS = [0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10];

/** Returns a value for the client's `tracer` option. The default providers are the global ones. */
export function openTelemetry(
  provider = trace.getTracerProvider(),
  meterProvider = metrics.getMeterProvider(),
): Tracer {
  const tracer = provider.getTracer("@malachilog/client");
  const meter = meterProvider.getMeter("@malachilog/client");
  const beginSend = instrument(meter, "messaging.client.sent.messages", "messaging.client.operation.duration");
  const beginProcess = instrument(meter, "messaging.client.consumed.messages", "messaging.process.duration");
  return {
    startSend(topic, headers) {
      const earlier = readSpanContext(headers);
      const links = earlier ? [{ context: earlier }] : [];
      const attributes = describeOperation("send", topic);
      const span = tracer.startSpan(`send ${topic}`, { kind: SpanKind.PRODUCER, attributes, links });
      const traced = headers.some(({ key }) => key === "traceparent");
      const end = beginSend(span, attributes);
      return {
        headers: traced ? [] : writeSpanContext(span.spanContext()),
        end(error) {
          end(error === undefined ? undefined : nameError(error));
        },
      };
    },

    async process({ topic, group }, record, run) {
      const parent = extractContext(record);
      const labels = { ...describeOperation("process", topic), "messaging.consumer.group.name": group };
      const attributes = { ...labels, "messaging.message.id": record.id };
      const span = tracer.startSpan(`process ${topic}`, { kind: SpanKind.CONSUMER, attributes }, parent);
      const end = beginProcess(span, labels);
      let errorType: string | undefined;
      try {
        await context.with(trace.setSpan(parent, span), run);
      } catch (error) {
        errorType = nameError(error);
        throw error;
      } finally {
        end(errorType);
      }
    },
  };
}

/** Returns the active context, with the span that produced the record if its headers name one. */
export function extractContext(record: { readonly headers: readonly Header[] }): Context {
  const producer = readSpanContext(record.headers);
  return producer ? trace.setSpanContext(context.active(), producer) : context.active();
}

function describeOperation(operation: string, topic: string): Attributes {
  return {
    "messaging.system": "malachi",
    "messaging.destination.name": topic,
    "messaging.operation.name": operation,
    "messaging.operation.type": operation,
  };
}

type Begin = (span: Span, attributes: Attributes) => (errorType: string | undefined) => void;

/** Creates the instruments of one kind of span. They count it even if it is not sampled. */
function instrument(meter: Meter, counter: string, histogram: string): Begin {
  const messages = meter.createCounter(counter, { unit: "{message}" });
  const duration = meter.createHistogram(histogram, { unit: "s", advice: { explicitBucketBoundaries: BUCKETS } });
  return (span, attributes) => {
    const began = performance.now();
    return (errorType) => {
      let labels = attributes;
      if (errorType !== undefined) {
        labels = { ...attributes, "error.type": errorType };
        span.setAttribute("error.type", errorType).setStatus({ code: SpanStatusCode.ERROR });
      }
      messages.add(1, labels);
      duration.record((performance.now() - began) / 1000, labels);
      span.end();
    };
  };
}

/** The error's message is left out, because a handler's may quote the record. */
function nameError(error: unknown): string {
  if (error instanceof MalachiError) return (error.reason && Reason[error.reason]) || Code[error.code];
  return error instanceof Error ? error.name : "_OTHER";
}

/** Parses the headers of W3C Trace Context, whichever propagator the application has registered. */
function readSpanContext(headers: readonly Header[]): SpanContext | undefined {
  const read = (name: string): string => {
    const value = headers.filter(({ key }) => key === name).at(-1)?.value;
    return typeof value === "string" ? value : text(value);
  };
  const match = /^(?!ff|00.{54})[\da-f]{2}-([\da-f]{32})-([\da-f]{16})-([\da-f]{2})(?:-|$)/.exec(read("traceparent"));
  const [, traceId = "", spanId = "", flags = ""] = match ?? [];
  const state = read("tracestate");
  const found = { traceId, spanId, traceFlags: parseInt(flags, 16), isRemote: true };
  // eslint-disable-next-line @typescript-eslint/no-deprecated -- its replacement needs @opentelemetry/core
  return isSpanContextValid(found) ? { ...found, ...(state && { traceState: createTraceState(state) }) } : undefined;
}

function writeSpanContext(span: SpanContext): Header[] {
  if (!isSpanContextValid(span)) return []; // no OpenTelemetry SDK is registered
  const flags = span.traceFlags.toString(16).padStart(2, "0");
  const parent = { key: "traceparent", value: `00-${span.traceId}-${span.spanId}-${flags}` };
  const state = span.traceState?.serialize();
  return state ? [parent, { key: "tracestate", value: state }] : [parent];
}
