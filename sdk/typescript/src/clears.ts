/**
 * Keeps `clearFailure` from hiding lost output from a group member. The producer's next flush
 * succeeds, although the failed records may be the output of input that is not committed yet.
 */
import type { MalachiError } from "./errors.js";

/** A call of `clearFailure` that removed a failure. */
export interface Clear {
  readonly serial: number;
  readonly failure: MalachiError;
}

let count = 0;
const watchers = new Set<(clear: Clear) => void>();

export function countClears(): number {
  return count;
}

export function recordClear(failure: MalachiError): Clear {
  return { serial: ++count, failure };
}

/** Says that a producer is being flushed, and which failure it has cleared last. */
export function reportFlush(clear: Clear): void {
  for (const watcher of watchers) watcher(clear);
}

/**
 * Runs `flush`. If a producer that is flushed meanwhile has cleared a failure since `countClears`
 * returned `since`, it throws that failure.
 */
export async function flushSince(since: number, flush: () => unknown): Promise<void> {
  let hidden: MalachiError | undefined;
  const watcher = ({ serial, failure }: Clear): void => {
    if (serial > since) hidden ??= failure;
  };
  watchers.add(watcher);
  try {
    await flush();
  } finally {
    watchers.delete(watcher);
  }
  if (hidden) throw hidden;
}
