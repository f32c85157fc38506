import type { MessageInitShape } from "@bufbuild/protobuf";
import { Code } from "@connectrpc/connect";
import type { Connection } from "./connection.js";
import { withEncodedRecords } from "./decoder.js";
import { MalachiError } from "./errors.js";
import { type FetchResponse, FetchService, type SubscribeRequestSchema } from "./gen/malachi/v1/fetch_pb.js";
import { follow, replay, within } from "./wait.js";

const method = withEncodedRecords(FetchService.method.subscribe);

/**
 * Yields the pages of one `Subscribe` call, with encoded records, until it throws a `MalachiError`.
 * It waits `timeoutMs()` for each page. The time that the caller spends on a page does not count.
 */
export async function* subscribe(
  connection: Connection,
  request: MessageInitShape<typeof SubscribeRequestSchema>,
  timeoutMs: () => number,
  signal: AbortSignal | undefined,
): AsyncGenerator<FetchResponse, undefined> {
  const [call, unlisten] = follow(signal);
  try {
    if (connection.needsDiscovery) {
      await connection.unary(FetchService.method.getCursor, { topic: request.topic ?? "" }, { signal, retryMs: 0 });
    }
    const stream = await connection.retry({ signal, retryMs: 0 }, async (broker, headers) => {
      const watch = <T>(promise: Promise<T>) => within(promise, timeoutMs(), `the next page from ${broker.url}`);
      const requests = replay([request]);
      const response = await watch(broker.transport.stream(method, call.signal, undefined, headers, requests));
      const messages = response.message[Symbol.asyncIterator]();
      const read = async (): Promise<FetchResponse> => {
        const next = await watch(messages.next());
        if (next.done || !next.value.page) throw new MalachiError(Code.Unavailable, `${broker.url} ended the stream`);
        return next.value.page;
      };
      // Connect reports a refusal, such as an expired token, in place of the first message.
      return { header: response.header, broker, headers, read, first: await read() };
    });
    try {
      yield stream.first;
      for (;;) yield await stream.read();
    } catch (thrown) {
      const error = connection.recordFailure(stream.broker, thrown, signal);
      if (error.code === Code.Unauthenticated) connection.discardCredential(stream.headers);
      throw error.withOutcome(false);
    }
  } finally {
    unlisten();
    call.abort();
  }
}
