import type { DescService } from "@bufbuild/protobuf";
import { MethodOptions_IdempotencyLevel } from "@bufbuild/protobuf/wkt";
import { createClient, type Client as ServiceClient, type Transport } from "@connectrpc/connect";
import { type ClientOptions, Connection } from "./connection.js";

/**
 * A handle to one cluster, to share between producers, consumers and other calls. It does no I/O
 * until the first call, and needs no closing.
 */
export class Client {
  /** @internal */
  readonly connection: Connection;
  readonly #transport: Transport;

  constructor(options: ClientOptions) {
    this.connection = new Connection(options);
    this.#transport = failoverTransport(this.connection);
  }

  /**
   * Returns a client for a service, such as `AdminService`. Its calls carry the credential, fail
   * over, and throw `MalachiError`. A call with side effects is not retried after an unknown
   * outcome, and a stream is not resumed once it has begun. End a stream with its `signal`.
   */
  service<T extends DescService>(service: T): ServiceClient<T> {
    return createClient(service, this.#transport);
  }
}

function failoverTransport(connection: Connection): Transport {
  return {
    unary(method, signal, timeoutMs, headers, request) {
      const atMostOnce = method.idempotency === MethodOptions_IdempotencyLevel.IDEMPOTENCY_UNKNOWN;
      const limits = { attemptMs: timeoutMs, retryMs: timeoutMs };
      return connection.unary(method, request, { signal, atMostOnce, headers: new Headers(headers), ...limits });
    },

    async stream(method, signal, timeoutMs, headers, requests) {
      const sent = await collect(requests); // a retry needs them again
      const options = { signal, retryMs: timeoutMs, headers: new Headers(headers) };
      return connection.retry(options, async (broker, header) => {
        const response = await broker.transport.stream(method, signal, timeoutMs, header, replay(sent));
        const messages = response.message[Symbol.asyncIterator]();
        // Connect reports a refusal, such as an expired token, in place of the first message.
        const first = await messages.next();
        async function* relay(): typeof response.message {
          try {
            for (let next = first; !next.done; next = await messages.next()) yield next.value;
          } catch (thrown) {
            throw connection.recordFailure(broker, thrown, signal).withOutcome(false);
          }
        }
        return { ...response, message: relay() };
      });
    },
  };
}

async function collect<T>(source: AsyncIterable<T>): Promise<T[]> {
  const items: T[] = [];
  for await (const item of source) items.push(item);
  return items;
}

// eslint-disable-next-line @typescript-eslint/require-await -- Connect wants an async iterable
async function* replay<T>(items: readonly T[]): AsyncIterable<T> {
  yield* items;
}
