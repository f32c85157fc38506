/** Tracing with OpenTelemetry. Only this module needs `@opentelemetry/api`. */
import {
  type Attributes,
  type Context,
  context,
  createTraceState,
  isSpanContextValid,
  type Span,
  type SpanContext,
  SpanKind,
  SpanStatusCode,
  trace,
  type TracerProvider,
} from "@opentelemetry/api";
import { Code } from "@connectrpc/connect";
import { MalachiError } from "./errors.js";
import { Reason } from "./gen/malachi/v1/common_pb.js";
import { text } from "./records.js";
import type { Tracer } from "./tracer.js";
import type { Header } from "./types.js";

/** Returns a value for the client's `tracer` option. The default provider is the global one. */
export function openTelemetry(provider: TracerProvider = trace.getTracerProvider()): Tracer {
  const tracer = provider.getTracer("@malachilog/client");
  return {
    startSend(topic, headers) {
      const earlier = readSpanContext(headers);
      const links = earlier ? [{ context: earlier }] : [];
      const attributes = describeOperation("send", topic);
      const span = tracer.startSpan(`send ${topic}`, { kind: SpanKind.PRODUCER, attributes, links });
      const traced = headers.some(({ key }) => key === "traceparent");
      return {
        headers: traced ? [] : writeSpanContext(span.spanContext()),
        end(error) {
          if (error !== undefined) markFailed(span, error);
          span.end();
        },
      };
    },

    async process({ topic, group }, record, run) {
      const parent = extractContext(record);
      const attributes = {
        ...describeOperation("process", topic),
        "messaging.consumer.group.name": group,
        "messaging.message.id": record.id,
      };
      const span = tracer.startSpan(`process ${topic}`, { kind: SpanKind.CONSUMER, attributes }, parent);
      try {
        await context.with(trace.setSpan(parent, span), run);
      } catch (error) {
        markFailed(span, error);
        throw error;
      } finally {
        span.end();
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

/** The error's message is left out, because a handler's may quote the record. */
function markFailed(span: Span, error: unknown): void {
  let type = error instanceof Error ? error.name : "_OTHER";
  if (error instanceof MalachiError) type = (error.reason && Reason[error.reason]) || Code[error.code];
  span.setAttribute("error.type", type).setStatus({ code: SpanStatusCode.ERROR });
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
  return isSpanContextValid(found) ? { ...found, ...(state && { traceState: createTraceState(state) }) } : undefined;
}

function writeSpanContext(span: SpanContext): Header[] {
  if (!isSpanContextValid(span)) return []; // no OpenTelemetry SDK is registered
  const flags = span.traceFlags.toString(16).padStart(2, "0");
  const parent = { key: "traceparent", value: `00-${span.traceId}-${span.spanId}-${flags}` };
  const state = span.traceState?.serialize();
  return state ? [parent, { key: "tracestate", value: state }] : [parent];
}
