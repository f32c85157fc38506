// Schemas and references as lines of text, and the difference between two such texts.
import { parsePairs } from "../lib/pairs";
import { indentJson, isJson } from "../records/payload";
import type { Reference } from "./registry";

/** Indents a schema in JSON, which the registry stores without spaces. */
export function printSchema(text: string): string {
  if (!isJson(text)) return text;
  return indentJson(text, Infinity)
    .tokens.map(([, part]) => part)
    .join("");
}

export function printReferences(references: readonly Reference[] = []): string[] {
  return references.map((r) => `${r.name}=${r.subject}@${r.version}`);
}

/** The inverse of printReferences. */
export function parseReferences(text: string): Reference[] {
  return parsePairs(text).map(([name, target]) => {
    const [, subject, version] = /^(.+)@(\d{1,9})$/.exec(target.trim()) ?? [];
    if (!subject) throw new Error(`the reference ${name} is not NAME=SUBJECT@VERSION`);
    return { name, subject, version: Number(version) };
  });
}

export type Line = [change: " " | "-" | "+", text: string];

/** Bounds the memory and time of a comparison. */
const maxCells = 16 << 20;

/** Returns a shortest edit. If the changed part is huge, it replaces all of that instead. */
export function diffLines(before: readonly string[], after: readonly string[]): Line[] {
  const shorter = Math.min(before.length, after.length);
  let [head, tail] = [0, 0];
  while (head < shorter && before[head] === after[head]) head++;
  while (head + tail < shorter && before.at(-1 - tail) === after.at(-1 - tail)) tail++;
  const [a, b] = [before.slice(head, before.length - tail), after.slice(head, after.length - tail)];
  const mark = (change: Line[0], lines: readonly string[]): Line[] => lines.map((text) => [change, text]);
  const middle = (a.length + 1) * (b.length + 1) > maxCells ? [...mark("-", a), ...mark("+", b)] : align(a, b);
  return [...mark(" ", before.slice(0, head)), ...middle, ...mark(" ", before.slice(before.length - tail))];
}

function align(a: readonly string[], b: readonly string[]): Line[] {
  // The cell of i and j has the length of the longest common subsequence from these lines on.
  const cells = new Uint16Array((a.length + 1) * (b.length + 1));
  const common = (i: number, j: number): number => cells[i * (b.length + 1) + j] ?? 0;
  for (let i = a.length - 1; i >= 0; i--) {
    for (let j = b.length - 1; j >= 0; j--) {
      cells[i * (b.length + 1) + j] =
        a[i] === b[j] ? common(i + 1, j + 1) + 1 : Math.max(common(i + 1, j), common(i, j + 1));
    }
  }
  const lines: Line[] = [];
  for (let [i, j] = [0, 0]; i < a.length || j < b.length;) {
    const isRemoved = j === b.length || (i < a.length && common(i + 1, j) >= common(i, j + 1));
    const change = a[i] === b[j] ? " " : isRemoved ? "-" : "+";
    lines.push([change, (change === "+" ? b[j] : a[i]) ?? ""]);
    if (change !== "+") i++;
    if (change !== "-") j++;
  }
  return lines;
}
