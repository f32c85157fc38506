import type { ConsumerRecord, Header } from "./types.js";

/** Creates spans. `@malachilog/client/otel` implements it with OpenTelemetry. */
export interface Tracer {
  /** Starts the span of a record, and returns the headers to add to it. `end` gets its result. */
  startSend(topic: string, headers: readonly Header[]): { headers: readonly Header[]; end: (error: unknown) => void };
  /** Runs one attempt of a handler in a span. */
  process(source: { topic: string; group: string }, record: ConsumerRecord, run: () => unknown): Promise<void>;
}
