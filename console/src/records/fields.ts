// The fields of JSON values, for the columns that a user pins.
import { decodeText, isJson, jsonToken } from "./payload";

/** Larger values are not parsed, because every visible row of a live tail is. */
export const maxFieldBytes = 256 << 10;
const maxDepth = 8;

/**
 * Returns the strings, numbers and other literals of a JSON value, by a path such as `items.0.sku`.
 * It works on the text, because parsing would round large numbers.
 */
export function listFields(value: Uint8Array): Map<string, string> {
  const fields = new Map<string, string>();
  const text = value.length <= maxFieldBytes ? decodeText(value) : undefined;
  if (text === undefined || !isJson(text)) return fields;
  const path: (string | number)[] = []; // a name for each open object, and an index for each open array
  for (const [token, quoted, colon] of text.matchAll(jsonToken)) {
    const content = quoted === undefined ? token : (JSON.parse(quoted) as string);
    const innermost = path.at(-1);
    if (token === "{" || token === "[") {
      path.push(token === "[" ? 0 : "");
    } else if (token === "}" || token === "]") {
      path.pop();
    } else if (token === ",") {
      if (typeof innermost === "number") path[path.length - 1] = innermost + 1;
    } else if (colon) {
      path[path.length - 1] = content.slice(0, 100);
    } else if (path.length > 0 && path.length <= maxDepth) {
      fields.set(path.join("."), content);
    }
  }
  return fields;
}
