import assert from "node:assert/strict";
import { test } from "node:test";
import { create, toBinary } from "@bufbuild/protobuf";
import { timestampFromDate } from "@bufbuild/protobuf/wkt";
import { produceRequest, RecordEncoder } from "../src/encoder.js";
import { ProduceRequestSchema } from "../src/gen/malachi/v1/produce_pb.js";

test("records are encoded as the generated code encodes them", () => {
  // Every length around the points at which a length prefix grows, and more than a slab.
  const lengths = [0, 128, 16_384, 65_536].flatMap((n) => Array.from({ length: 40 }, (_, i) => Math.abs(n - i)));
  const records = lengths.map((length, i) => ({
    key: [undefined, "", "é€😀", new Uint8Array(length).fill(i)][i % 4],
    value: i % 3 ? new Uint8Array(length).fill(255) : "€".repeat(length),
    headers: Array.from({ length: i % 5 }, (_, h) => ({ key: "h".repeat(h + 1), value: "v".repeat(length) })),
    ...(i % 7 < 2 && { time: new Date((i % 7) * (i - 80) * 1234) }),
  }));
  const payload = (data: Uint8Array | string) =>
    ({ form: { case: "data", value: typeof data === "string" ? Buffer.from(data) : data } }) as const;
  const expected = create(ProduceRequestSchema, {
    records: records.map(({ key, value, headers, time }) => ({
      key: key === undefined ? undefined : payload(key),
      value: payload(value),
      headers: headers.map((header) => ({ key: header.key, value: payload(header.value) })),
      time: time && timestampFromDate(time),
    })),
  });
  const encoder = new RecordEncoder();
  const actual = produceRequest(
    {},
    records.map((record) => encoder.encode(record).encoded),
  );
  assert(Buffer.from(toBinary(ProduceRequestSchema, actual)).equals(toBinary(ProduceRequestSchema, expected)));
});
