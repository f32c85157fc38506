import { Code } from "@connectrpc/connect";
import { canceled, MalachiError } from "./errors.js";

/** A timer with a longer delay fires at once. */
export const maxTimerMs = 2 ** 31 - 1;

/** The option that every waiting operation takes. */
export interface Abortable {
  signal?: AbortSignal | undefined;
}

export function throwIfAborted(signal: AbortSignal | undefined): void {
  if (signal?.aborted) throw canceled(signal);
}

/** Waits for a promise, or throws when the signal is aborted. The promise's work continues. */
export function abortable<T>(promise: Promise<T>, signal: AbortSignal | undefined, outcomeUnknown = false): Promise<T> {
  if (!signal) return promise;
  return new Promise((resolve, reject) => {
    const unlisten = onAbort(signal, () => reject(canceled(signal, outcomeUnknown)));
    promise.finally(unlisten).then(resolve, reject);
  });
}

/** The waiters of a signal share one event listener, because Node.js warns about more than ten. */
const waiters = new WeakMap<AbortSignal, Set<() => void>>();

function notifyWaiters(this: AbortSignal): void {
  for (const listener of waiters.get(this) ?? []) listener();
}

/** Calls `listener` on an abort, even an earlier one. The returned function removes it. */
export function onAbort(signal: AbortSignal | undefined, listener: () => void): () => void {
  if (signal?.aborted) listener();
  if (!signal || signal.aborted) return () => undefined;
  const listeners = waiters.get(signal) ?? new Set();
  waiters.set(signal, listeners.add(listener));
  if (listeners.size === 1) signal.addEventListener("abort", notifyWaiters);
  return () => {
    if (listeners.delete(listener) && listeners.size === 0) signal.removeEventListener("abort", notifyWaiters);
  };
}

/** Returns a controller that is aborted with the signal, and a function that disconnects them. */
export function follow(signal: AbortSignal | undefined): [AbortController, () => void] {
  const controller = new AbortController();
  return [controller, onAbort(signal, () => controller.abort(signal?.reason))];
}

/** Resolves after `ms`, or as soon as the signal is aborted. */
export async function sleep(ms: number, signal: AbortSignal | undefined): Promise<void> {
  let timer: ReturnType<typeof setTimeout> | undefined;
  let unlisten = (): void => undefined;
  await new Promise<void>((resolve) => {
    timer = setTimeout(resolve, ms);
    unlisten = onAbort(signal, resolve);
  });
  clearTimeout(timer);
  unlisten();
}

/** Waits for a result, or throws `DeadlineExceeded` after `ms`. The work on it continues. */
export async function within<T>(result: T | Promise<T>, ms: number, subject: string): Promise<T> {
  let timer: ReturnType<typeof setTimeout> | undefined;
  const expiry = new Promise<never>((_, reject) => {
    timer = setTimeout(() => reject(new MalachiError(Code.DeadlineExceeded, `${subject} took over ${ms} ms`)), ms);
  });
  return Promise.race([result, expiry]).finally(() => clearTimeout(timer));
}

/** Resolves in a later turn of the event loop. Unlike a timer, background tabs do not delay it. */
export function nextTurn(): Promise<void> {
  const { setImmediate } = globalThis as { setImmediate?: (callback: () => void) => void };
  return new Promise((resolve) => {
    if (setImmediate) {
      setImmediate(resolve);
      return;
    }
    const { port1, port2 } = new MessageChannel();
    port1.onmessage = () => {
      port1.close();
      resolve();
    };
    port2.postMessage(undefined);
  });
}

/** The delay after a number of failed attempts: 20 ms doubling to 2 s, with jitter. */
export function backoffMs(failures: number): number {
  return Math.min(10 * 2 ** failures, 2000) * (0.5 + Math.random() / 2);
}

/**
 * Returns a millisecond clock for leases. It never goes back, and unlike `performance.now` it
 * counts the time during which the machine was suspended.
 */
export function leaseClock(): () => number {
  let offset = -Infinity;
  return () => {
    const monotonic = performance.now();
    offset = Math.max(offset, Date.now() - monotonic);
    return monotonic + offset;
  };
}

// eslint-disable-next-line @typescript-eslint/require-await -- Connect wants an async iterable
export async function* replay<T>(items: readonly T[]): AsyncIterable<T> {
  yield* items;
}
