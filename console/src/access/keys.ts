// Generates API keys in the browser, in the format of internal/core/access/FORMAT.md.

function toHex(bytes: Uint8Array): string {
  return Array.from(bytes, (b) => b.toString(16).padStart(2, "0")).join("");
}

function crc32(bytes: Uint8Array): number {
  let crc = ~0;
  for (const byte of bytes) {
    crc ^= byte;
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? 0xedb88320 : 0);
  }
  return ~crc >>> 0;
}

export async function generateKey(): Promise<{ key: string; hash: string }> {
  if (!isSecureContext) throw new Error("creating a key needs HTTPS: use `malachi key create` instead");
  const random = crypto.getRandomValues(new Uint8Array(32));
  const key = `mlk_${toHex(random)}${crc32(random).toString(16).padStart(8, "0")}`;
  const digest = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(key));
  return { key, hash: `sha256:${toHex(new Uint8Array(digest))}` };
}
