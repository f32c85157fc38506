import { Code } from "@connectrpc/connect";
import type { Connection } from "./connection.js";
import { withEncodedRecords } from "./decoder.js";
import { MalachiError } from "./errors.js";
import { encodeFilter } from "./filter.js";
import { Encoding, Gap_Kind, Reason } from "./gen/malachi/v1/common_pb.js";
import { FetchService } from "./gen/malachi/v1/fetch_pb.js";
import { checkPageOptions, openPage, type PageOptions } from "./records.js";
import type { ConsumerRecord } from "./types.js";
import type { Abortable } from "./wait.js";

export type GetOptions = Pick<PageOptions, "failOnGap" | "onGap" | "decode"> & Abortable;

/** The largest page of `ReadLast`. */
export const maxCount = 1000;
export const readLast: typeof FetchService.method.readLast = withEncodedRecords(FetchService.method.readLast);

/** Searches backwards until it finds the key or reaches the start of the topic. */
export async function findLast(
  connection: Connection,
  topic: string,
  key: Uint8Array,
  options: GetOptions,
): Promise<ConsumerRecord | undefined> {
  const { signal, failOnGap, decode = false } = checkPageOptions(options);
  const filter = encodeFilter({ key });
  for (let before = ""; ;) {
    const request = { topic, before, count: 1, decode, filter, encoding: Encoding.DATA };
    const { message: page } = await connection.unary(readLast, request, { signal });
    const lost = page.gaps.find(({ kind }) => kind === Gap_Kind.LOST);
    if (lost && failOnGap) {
      const message = `the key's last record may be among the lost records of range ${lost.range}`;
      throw new MalachiError(Code.DataLoss, `${message}: omit failOnGap to skip them`, { reason: Reason.DATA_LOST });
    }
    if (failOnGap && page.gaps.some(({ kind }) => kind === Gap_Kind.TRIMMED)) {
      const message = "the key's last record may have been trimmed: omit failOnGap to get an older one";
      throw new MalachiError(Code.DataLoss, message, { reason: Reason.DATA_TRIMMED });
    }
    const record = openPage(page, options, connection.logger).at(-1);
    if (record || !page.hasOlder) return record;
    if (page.startCursor === before) {
      throw new MalachiError(Code.Unavailable, "the lookup is incomplete, because the broker made no progress: retry");
    }
    before = page.startCursor;
  }
}
