import { Code } from "@connectrpc/connect";
import { MalachiError } from "./errors.js";
import type { ConsumerRecord } from "./types.js";

/** A response of `ReadLast`. `before` continues it, and is empty if there are no older records. */
export interface OlderPage {
  records: ConsumerRecord[];
  before: string;
}

/** Pages backwards from where a feed has begun one key or prefix. */
export class Older {
  #before: string;
  /** Records before the cursor that the feed has delivered. */
  readonly #delivered: ReadonlySet<string>;
  #turn: Promise<unknown> = Promise.resolve();

  constructor(before: string, delivered: readonly ConsumerRecord[] = []) {
    this.#before = before;
    this.#delivered = new Set(delivered.map(({ id }) => id));
  }

  /** Calls take turns, so each returns the records before those of the previous one. */
  async take(count: number, read: (before: string, count: number) => Promise<OlderPage>): Promise<ConsumerRecord[]> {
    const result = this.#turn.then(() => this.#collect(count, read));
    this.#turn = result.catch(() => undefined);
    return result;
  }

  async #collect(count: number, read: Parameters<Older["take"]>[1]): Promise<ConsumerRecord[]> {
    const records: ConsumerRecord[] = [];
    let before = this.#before;
    while (before !== "" && records.length < count) {
      const page = await read(before, count - records.length);
      if (page.before === before) {
        throw new MalachiError(Code.Unavailable, "the search for older records has made no progress: retry");
      }
      records.unshift(...page.records.filter(({ id }) => !this.#delivered.has(id)));
      before = page.before;
    }
    this.#before = before; // only now, so that a failed call skips nothing
    return records;
  }
}
