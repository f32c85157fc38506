import assert from "node:assert/strict";
import { randomFillSync } from "node:crypto";
import { test } from "node:test";
import { gunzipSync } from "node:zlib";
import { Compressor } from "../src/compressor.js";

test("a sample decides whether the whole body is compressed", async () => {
  const body = new Uint8Array(64 << 10);
  const send = async () => (await new Compressor().compress({ body })).body as Uint8Array;
  assert.ok(gunzipSync(await send()).equals(body));
  randomFillSync(body, 0, 16 << 10);
  assert.ok((await send()) === body);
});
