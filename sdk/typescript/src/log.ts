/** Receives the client's warnings. They contain no keys, values or credentials. */
export interface Logger {
  warn(message: string): void;
}

const intervalMs = 10_000;

/**
 * Logs the first event at once, and then at most one line per interval, with the number of events.
 */
export class CountingLog {
  readonly #logger: Logger;
  readonly #summary: string;
  #count = 0;
  #last = "";
  #timer: ReturnType<typeof setTimeout> | undefined;

  constructor(logger: Logger, summary: string) {
    this.#logger = logger;
    this.#summary = summary;
  }

  add(detail: string): void {
    this.#count++;
    this.#last = detail;
    if (this.#timer === undefined) this.#tick();
  }

  /** Logs the events that are not logged yet. */
  flush(): void {
    clearTimeout(this.#timer);
    this.#timer = undefined;
    if (this.#count > 0) this.#logger.warn(`${this.#summary}: ${this.#count} (last: ${this.#last})`);
    this.#count = 0;
  }

  #tick(): void {
    const quiet = this.#count === 0;
    this.flush();
    if (quiet) return;
    this.#timer = setTimeout(() => this.#tick(), intervalMs);
    (this.#timer as { unref?: () => void }).unref?.(); // it must not keep Node.js running
  }
}
