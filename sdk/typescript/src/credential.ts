import { Code } from "@connectrpc/connect";
import { MalachiError } from "./errors.js";

/**
 * An API key or token, or a function that returns one. The function is called for the first
 * request, and again after a broker has rejected its last result.
 */
export type Credential = string | (() => string | Promise<string>);

/** Caches a credential. Concurrent calls share one renewal. */
export class CredentialCache {
  readonly #source: Credential;
  #pending: Promise<string> | undefined;
  #value: string | undefined;

  constructor(source: Credential) {
    this.#source = source;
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
    let value: string;
    try {
      value = (typeof this.#source === "string" ? this.#source : await this.#source()).trim();
    } catch (cause) {
      throw new MalachiError(Code.Unauthenticated, `the credential function failed: ${String(cause)}`, { cause });
    }
    // The error of an invalid header value would quote the secret.
    if (!/^[!-~]+$/.test(value)) {
      throw new MalachiError(Code.Unauthenticated, "the credential is not one word of ASCII: pass a key or a token");
    }
    return (this.#value = value);
  }
}
