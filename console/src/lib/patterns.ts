import { visible } from "./format";

/** Formats a list for one line of input. A pattern that would not survive that is quoted, as in JSON. */
export function printPatterns(patterns: readonly string[]): string {
  return patterns.map((p) => (/[\s,"]/.test(p) || p !== visible(p) ? visible(JSON.stringify(p)) : p)).join(", ");
}

/** The inverse of printPatterns. Spaces separate patterns too. */
export function parsePatterns(text: string): string[] {
  return Array.from(text.matchAll(/("(?:[^"\\]|\\.)*")|[^\s,]+/g), ([word, quoted]) =>
    quoted ? (JSON.parse(quoted) as string) : word,
  );
}
