import { Code } from "@connectrpc/connect";
import { checkFunctions, checkOptions } from "./arguments.js";
import { decodeRecords } from "./decoder.js";
import { checkRange, invalid, MalachiError } from "./errors.js";
import { type Gap, Gap_Kind, Reason } from "./gen/malachi/v1/common_pb.js";
import type { Logger } from "./log.js";
import type { ConsumerRecord, EncodedPage } from "./types.js";

/** The options that both kinds of consumer share. */
export interface PageOptions {
  /** Maximum records per page. The default is 1,000, and 500 in a group, or more for a backlog. */
  maxRecords?: number;
  /** Maximum payload bytes per page. The default is 1 MiB. */
  maxBytes?: number;
  /** Throw `DATA_TRIMMED` or `DATA_LOST` instead of skipping records that no longer exist. */
  failOnGap?: boolean;
  /** Called for each gap, before the records after it. By default, `LOST` is logged, and `COMPACTED` throws. */
  onGap?: (gap: Gap) => void;
  /**
   * Have the broker turn keys and values that have a schema into JSON text, which a filter's
   * `contains` then searches. A filter's key still matches the stored bytes.
   */
  decode?: boolean;
}

export function checkPageOptions<T extends PageOptions>(options: T): T {
  checkFunctions<PageOptions>(checkOptions(options), "onGap");
  checkRange("maxRecords", options.maxRecords ?? 0, 0, 2 ** 31 - 1);
  checkRange("maxBytes", options.maxBytes ?? 0, 0, 2 ** 31 - 1);
  return options;
}

const decoder = new TextDecoder("utf-8", { ignoreBOM: true });

/** Decodes a key or value as UTF-8. An absent key gives the empty string. */
export function text(bytes: Uint8Array | null | undefined): string {
  try {
    return decoder.decode(bytes ?? undefined);
  } catch {
    throw invalid(`the argument of text is of type ${typeof bytes}: use a record's key or value`);
  }
}

/** Reports the gaps of a page with encoded records, and returns its records. */
export function openPage(
  page: EncodedPage,
  { onGap }: PageOptions,
  logger: Logger,
  keepExactTimes = false,
): ConsumerRecord[] {
  for (const gap of page.gaps) {
    if (onGap) onGap(gap);
    else if (gap.kind === Gap_Kind.LOST) logger.warn(`skipping lost records in range ${gap.range}`);
    else if (gap.kind === Gap_Kind.COMPACTED) {
      const message =
        "compaction removed tombstones that this cursor had not reached: rebuild the consumer's state " +
        "from the start of the topic, or pass onGap to continue";
      throw new MalachiError(Code.DataLoss, message, { reason: Reason.DATA_TRIMMED });
    } else if (gap.offsets === undefined) {
      // Only a lookup in Kafka partitions reports such a trim.
      logger.warn(`a newer record of the key may have been trimmed from range ${gap.range}`);
    }
  }
  return decodeRecords(page, keepExactTimes);
}

/**
 * Returns the subject of the token that has written a record. It is `undefined` for other writers,
 * unless an API key has set the header.
 */
export function subjectOf(record: ConsumerRecord): string | undefined {
  const header = record.headers.find(({ key }) => key === "malachi-subject");
  return header && text(header.value);
}
