import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { test } from "node:test";
import * as source from "../src/index.js";

test("the CommonJS build has the same exports, and its errors are instances of either class", () => {
  const commonJs = createRequire(import.meta.url)("@malachilog/client") as typeof source;
  assert.deepEqual(Object.keys(commonJs).sort(), Object.keys(source).sort());
  assert.notEqual(commonJs.MalachiError, source.MalachiError);
  assert.throws(() => new commonJs.Client({ servers: [] }), source.MalachiError);
  assert.throws(() => new source.Client({ servers: [] }), commonJs.MalachiError);
  class Subclass extends source.MalachiError {}
  assert(!(new source.MalachiError(source.Code.Unknown, "") instanceof Subclass));
  assert(!(new Error() instanceof source.MalachiError));
});
