/**
 * Parses PARTITION@OFFSET, and returns it as a cursor. It stays text, because a number would round a
 * large offset. The offset can have the commas with which the console shows it.
 */
export function parsePosition(text: string): string | undefined {
  const [, partition, offset] = /^(\d{1,9}) ?@ ?(\d[\d,]*)$/.exec(text.trim()) ?? [];
  if (!partition || !offset) return undefined;
  const value = BigInt(offset.replaceAll(",", ""));
  return value < 1n << 63n ? `${Number(partition)}@${value}` : undefined;
}
