/** Parses lines of NAME=VALUE, as typed for labels and headers. */
export function parsePairs(text: string): [string, string][] {
  return text.split(/\r?\n/).flatMap((line, i): [string, string][] => {
    if (line.trim() === "") return [];
    const at = line.indexOf("=");
    if (at < 1) throw new Error(`line ${i + 1} is not NAME=VALUE`);
    return [[line.slice(0, at).trim(), line.slice(at + 1)]];
  });
}
