// Views of a key or value. Each does work in proportion to what it shows, not to the record's size.
import { visible } from "../lib/format";

const strict = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
export const lenient = new TextDecoder("utf-8", { ignoreBOM: true });

/** Returns undefined unless the bytes are valid UTF-8. */
export function decodeText(bytes: Uint8Array): string | undefined {
  try {
    return strict.decode(bytes);
  } catch {
    return undefined;
  }
}

/** Like decodeText, but it accepts text with some invalid bytes, such as Latin-1, and marks those. */
export function decodeReadable(bytes: Uint8Array): string | undefined {
  const valid = decodeText(bytes);
  if (valid !== undefined) return valid;
  if (bytes.some((b) => b < 0x20 && !"\t\n\r\x1b".includes(String.fromCharCode(b)))) return undefined;
  const text = lenient.decode(bytes);
  return text.replaceAll("\ufffd", "").length >= 0.75 * text.length ? text : undefined;
}

export function toHex(bytes: Uint8Array): string {
  return Array.from(bytes, (b) => b.toString(16).padStart(2, "0")).join(" ");
}

/** Returns one line of the first bytes: as text, or in hex if they are binary. */
export function preview(bytes: Uint8Array, limit = 300): string {
  let end = Math.min(limit, bytes.length);
  while (end > limit - 4 && ((bytes[end] ?? 0) & 0xc0) === 0x80) end--; // not within a character
  const text = decodeReadable(bytes.subarray(0, end));
  if (text === undefined) return `0x ${toHex(bytes.subarray(0, limit / 4))}${bytes.length > limit / 4 ? "…" : ""}`;
  return visible(text) + (end < bytes.length ? "…" : "");
}

export function hexDump(bytes: Uint8Array): string {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const row = bytes.subarray(at, at + 16);
    const ascii = String.fromCharCode(...row.map((b) => (b >= 0x20 && b < 0x7f ? b : 0x2e)));
    lines.push(`${at.toString(16).padStart(6, "0")}  ${toHex(row).padEnd(47)}  ${ascii}`);
  }
  return lines.join("\n");
}

export function isJson(text: string | undefined): boolean {
  try {
    JSON.parse(text ?? "");
    return true;
  } catch {
    return false;
  }
}

/** Matches a token of valid JSON. It captures a string, and the colon after a name. */
export const jsonToken = /("[^"\\]*(?:\\.[^"\\]*)*")(\s*:)?|\{\s*\}|\[\s*\]|[{}[\],]|[^\s{}[\],]+/g;

export type Token = [kind: "name" | "string" | "literal" | "", text: string];

/**
 * Indents valid JSON, up to about `limit` characters. It works on the text, because parsing would
 * round large numbers and drop repeated names.
 */
export function indentJson(text: string, limit: number): { tokens: Token[]; complete: boolean } {
  const tokens: Token[] = [];
  let [depth, length] = [0, 0];
  const newline = (): string => `\n${"  ".repeat(Math.min(depth, 40))}`;
  for (const match of text.matchAll(jsonToken)) {
    const [whole, stored, colon] = match;
    const quoted = stored?.includes("\\") ? JSON.stringify(JSON.parse(stored)) : stored; // only the necessary escapes
    let token: Token;
    if (quoted) token = colon ? ["name", `${quoted}: `] : ["string", quoted];
    else if (whole === ",") token = ["", `,${newline()}`];
    else if (whole === "{" || whole === "[") token = (depth++, ["", whole + newline()]);
    else if (whole === "}" || whole === "]") token = (depth--, ["", newline() + whole]);
    else token = ["literal", whole.replace(/\s/g, "")];
    tokens.push([token[0], visible(token[1].slice(0, limit - length), { keepLines: true })]);
    if ((length += token[1].length) > limit) return { tokens, complete: false };
  }
  return { tokens, complete: true };
}
