import { Code } from "@connectrpc/connect";
import { MalachiError } from "./errors.js";
import { within } from "./wait.js";

/**
 * An API key or token, or a function that returns one. The function is called for the first
 * request, and again after a broker has rejected its last result.
 *
 * A call that exceeds `requestTimeoutMs` is retried, and so is a failure once the function has
 * worked. To decide otherwise, throw a `MalachiError`: it is retried if it is temporary.
 */
export type Credential = string | (() => string | Promise<string>);

/** Caches a credential. Concurrent calls share one renewal. */
export class CredentialCache {
  readonly #source: Credential;
  readonly #timeoutMs: number;
  #hasWorked = false;
  #pending: Promise<string> | undefined;
  #value: string | undefined;

  constructor(source: Credential, timeoutMs: number) {
    this.#source = source;
    this.#timeoutMs = timeoutMs;
  }

  async get(): Promise<string> {
    if (this.#value !== undefined) return this.#value;
    this.#pending ??= this.#load().finally(() => (this.#pending = undefined));
    return this.#pending;
  }

  /** Forgets a rejected value, unless it has been replaced already. */
  discard(rejected: string): void {
    if (this.#value === rejected) this.#value = undefined;
  }

  async #load(): Promise<string> {
    const code = this.#hasWorked ? Code.Unavailable : Code.Unauthenticated;
    let value: string;
    try {
      value = (typeof this.#source === "string" ? this.#source : await this.#call(this.#source)).trim();
    } catch (cause) {
      if (cause instanceof MalachiError) throw cause.withOutcome(false);
      throw new MalachiError(code, `the credential function failed: ${String(cause)}`, { cause });
    }
    // The error of an invalid header value would quote the secret.
    if (!/^[!-~]+$/.test(value)) {
      throw new MalachiError(code, "the credential is not one word of ASCII: pass a key or a token");
    }
    this.#hasWorked = true;
    return (this.#value = value);
  }

  async #call(source: Exclude<Credential, string>): Promise<string> {
    return within(source(), this.#timeoutMs, "the credential function");
  }
}
