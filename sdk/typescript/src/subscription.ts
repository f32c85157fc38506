import type { DescMethodStreaming, MessageInitShape } from "@bufbuild/protobuf";
import { Code } from "@connectrpc/connect";
import type { Connection } from "./connection.js";
import { noteStream } from "./crowding.js";
import { withEncodedRecords } from "./decoder.js";
import { MalachiError } from "./errors.js";
import { type FollowRequestSchema, FeedService, type KeyStart } from "./gen/malachi/v1/feed_pb.js";
import { type FetchResponse, FetchService, type SubscribeRequestSchema } from "./gen/malachi/v1/fetch_pb.js";
import { follow, replay, within } from "./wait.js";

const subscribeMethod = withEncodedRecords(FetchService.method.subscribe);
const followMethod = withEncodedRecords(FeedService.method.follow);

/** The request of `Subscribe`, or of `Follow` if it has keys. */
export type StreamRequest =
  MessageInitShape<typeof SubscribeRequestSchema> | MessageInitShape<typeof FollowRequestSchema>;

export interface StreamPage {
  page: FetchResponse;
  starts?: readonly KeyStart[];
}

/**
 * Yields the pages of one stream, with encoded records, until it throws a `MalachiError`. It waits
 * `timeoutMs()` for each page. The time that the caller spends on a page does not count.
 */
export async function* subscribe(
  connection: Connection,
  request: StreamRequest,
  timeoutMs: () => number,
  signal: AbortSignal | undefined,
): AsyncGenerator<StreamPage, undefined> {
  const method: DescMethodStreaming = "keys" in request ? followMethod : subscribeMethod;
  const [call, unlisten] = follow(signal);
  const release = noteStream();
  try {
    await connection.checkLevel(request.topic, { signal, retryMs: 0 });
    const stream = await connection.retry({ signal, retryMs: 0 }, async (broker, headers) => {
      const watch = <T>(promise: Promise<T>) => within(promise, timeoutMs(), `the next page from ${broker.url}`);
      const requests = replay([request]);
      const response = await watch(broker.transport.stream(method, call.signal, undefined, headers, requests));
      const messages = response.message[Symbol.asyncIterator]();
      const read = async (): Promise<StreamPage> => {
        const message = (await watch(messages.next())).value as Partial<StreamPage> | undefined;
        if (!message?.page) throw new MalachiError(Code.Unavailable, `${broker.url} ended the stream`);
        return { ...message, page: message.page };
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
    release();
    unlisten();
    call.abort();
  }
}
