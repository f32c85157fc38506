import { create } from "@bufbuild/protobuf";
import type { ConsumerRecord } from "@malachilog/client";
import { type Filter, FilterSchema } from "@malachilog/client/v1/fetch_pb";
import { visible } from "../lib/format";
import { decodeText, lenient, toHex } from "./payload";

/** The conditions as typed. An empty one matches every record. */
export interface Conditions {
  /** The whole key, a prefix that ends in `*`, or the whole key in hex, such as `0x ff 00`. */
  key: string;
  /** A substring of the value. */
  text: string;
  /** NAME or NAME=VALUE. */
  header: string;
}

export interface Search {
  filter: Filter;
  /** The whole key as typed, unless it is in hex. It can stand for a key that has a schema. */
  keyText: string | undefined;
  /** Checks the rest of the text, if the broker has looked for only a part. */
  matches: (record: ConsumerRecord) => boolean;
}

const hexKey = /^0x( [0-9a-f]{2})*$/;
const escapes = /\\(?:u[0-9a-fA-F]{4}|["\\/bfnrt])/g;
const encode = (text: string): Uint8Array => new TextEncoder().encode(text);

/** Returns the condition that selects exactly this key. */
export function printKey(key: Uint8Array): string {
  const text = decodeText(key);
  return text && text === visible(text) && !text.endsWith("*") && !hexKey.test(text) ? text : printHexKey(key);
}

export function printHexKey(key: Uint8Array): string {
  return `0x ${toHex(key)}`.trim();
}

export function isHexKey(text: string): boolean {
  return hexKey.test(text);
}

export const exactKeyHint = "The whole key, as text or in hex, such as 0x ff 00";

/** The inverse of printKey. */
export function parseExactKey(text: string): Uint8Array {
  return hexKey.test(text) ? Uint8Array.from(text.split(" ").slice(1), (byte) => parseInt(byte, 16)) : encode(text);
}

function parseKey(text: string): { key?: Uint8Array; prefix?: Uint8Array } {
  if (text.endsWith("*")) return { prefix: encode(text.slice(0, -1)) };
  return text ? { key: parseExactKey(text) } : {};
}

/** Returns undefined if there is no condition. */
export function compileSearch({ key: typedKey, text, header }: Conditions): Search | undefined {
  if (!typedKey && !text && !header) return undefined;
  const { key, prefix } = parseKey(typedKey);
  const [name = "", typedValue] = header.split(/=(.*)/s);
  const value = typedValue === undefined ? undefined : encode(typedValue);

  // Text from the JSON view has spaces that the record may lack. The broker looks for one part
  // between them, preferably not a field's name, which every record is likely to have.
  const parts = (
    text.includes('":') ? text.trim().split(/(?<=":|[,{[])\s+|\s+(?=[}\]])/) : text.split(/(?<=[,{[])\s+(?=")/)
  ).filter(Boolean);
  const rank = (part: string): number => (part.endsWith('":') ? 0 : part.length);
  // The JSON view decodes only some escape sequences, so the broker gets none.
  const [rarest = ""] = parts.flatMap((part) => part.split(escapes)).toSorted((a, b) => rank(b) - rank(a));
  const compile = (texts: string[]): RegExp =>
    new RegExp(texts.map((part) => part.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&")).join("\\s*"));
  const [typed, unescaped] = [compile(parts), compile(parts.map(unescapeJson))];
  const hasText = (stored: string): boolean =>
    typed.test(stored) || [typed, unescaped].some((pattern) => pattern.test(unescapeJson(stored)));

  const payload = (value: Uint8Array | undefined) => value && ({ form: { case: "data", value } } as const);
  return {
    filter: create(FilterSchema, {
      key: payload(key),
      keyPrefix: payload(prefix),
      headers: header ? [{ key: name, value: payload(value) }] : [],
      ...(rarest && { contains: payload(encode(rarest)), unescapeJson: true }),
    }),
    keyText: key && !isHexKey(typedKey) ? typedKey : undefined,
    matches: (r) => rarest === text || hasText(lenient.decode(r.value)),
  };
}

function unescapeJson(text: string): string {
  return text.replace(escapes, (sequence) => JSON.parse(`"${sequence}"`) as string);
}
