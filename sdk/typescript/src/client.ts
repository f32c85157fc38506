import type { DescService } from "@bufbuild/protobuf";
import { MethodOptions_IdempotencyLevel } from "@bufbuild/protobuf/wkt";
import { createClient, type Client as ServiceClient, type Transport } from "@connectrpc/connect";
import { checkName, checkOptions } from "./arguments.js";
import { BaseClient, type ClientInput, type Connection } from "./connection.js";
import { Consumer, type HistoryOptions } from "./consumer.js";
import { invalid } from "./errors.js";
import { Feed, type FeedOptions } from "./feed.js";
import { copyBytes } from "./filter.js";
import { findLast, type GetOptions } from "./lookup.js";
import type { ConsumerRecord } from "./types.js";
import { follow, replay } from "./wait.js";

/**
 * A handle to one cluster, to share between producers, consumers and other calls. It does no I/O
 * until the first call, and needs no closing.
 */
export class Client extends BaseClient {
  readonly #transport: Transport;

  constructor(options: ClientInput) {
    super(options);
    this.#transport = failoverTransport(this.connection);
  }

  /**
   * Returns the last record of a key, or `undefined` if the topic retains none. It reflects every
   * write that was acknowledged before the call. An incomplete lookup throws. For a deleted key, it
   * returns the tombstone, whose ID `produceIf` needs to create the key again.
   */
  async get(topic: string, key: Uint8Array | string, options: GetOptions = {}): Promise<ConsumerRecord | undefined> {
    return findLast(this.connection, checkName("topic", topic), copyBytes("key", key), options);
  }

  /** Returns a consumer of a key's records, oldest first, up to the end as of its loop's start. */
  history(topic: string, key: Uint8Array | string, options: HistoryOptions = {}): Consumer {
    const filter = { key: copyBytes("key", key) };
    return new Consumer(this, topic, { ...checkOptions(options), filter, exitAtEnd: true });
  }

  /** Returns a live feed of some keys or of a key prefix. It connects when a loop starts to read it. */
  feed(topic: string, options: FeedOptions): Feed {
    return new Feed(this.connection, topic, options);
  }

  /**
   * Returns a client for a service, such as `AdminService`. Its calls carry the credential, fail
   * over, and throw `MalachiError`. A call with side effects is not retried after an unknown
   * outcome, and a stream is not resumed once it has begun. End a stream with its `signal`. Unlike
   * the other calls, these do not check that the cluster is new enough.
   */
  service<T extends DescService>(service: T): ServiceClient<T> {
    if ((service as Partial<DescService> | undefined)?.kind !== "service") {
      throw invalid(
        "the argument of service is not a service: use one that this package exports, such as AdminService",
      );
    }
    return createClient(service, this.#transport);
  }
}

function failoverTransport(connection: Connection): Transport {
  return {
    unary(method, signal, timeoutMs, headers, request) {
      checkOptions({ signal });
      const atMostOnce = method.idempotency === MethodOptions_IdempotencyLevel.IDEMPOTENCY_UNKNOWN;
      const limits = { attemptMs: timeoutMs, retryMs: timeoutMs };
      const options = { signal, atMostOnce, headers: new Headers(headers), topic: "", ...limits };
      return connection.unary(method, request, options);
    },

    async stream(method, signal, timeoutMs, headers, requests) {
      const sent = await collect(requests); // a retry needs them again
      const options = checkOptions({ signal, retryMs: timeoutMs, headers: new Headers(headers) });
      // Connect would add an event listener to a shared signal for each stream.
      const [call, unlisten] = follow(signal);
      const opening = connection.retry(options, async (broker, header) => {
        const response = await broker.transport.stream(method, call.signal, timeoutMs, header, replay(sent));
        const messages = response.message[Symbol.asyncIterator]();
        // Connect reports a refusal, such as an expired token, in place of the first message.
        const first = await messages.next();
        async function* relay(): typeof response.message {
          try {
            for (let next = first; !next.done; next = await messages.next()) yield next.value;
          } catch (thrown) {
            throw connection.recordFailure(broker, thrown, signal).withOutcome(false);
          } finally {
            unlisten();
          }
        }
        return { ...response, message: relay() };
      });
      opening.catch(unlisten);
      return opening;
    },
  };
}

async function collect<T>(source: AsyncIterable<T>): Promise<T[]> {
  const items: T[] = [];
  for await (const item of source) items.push(item);
  return items;
}
