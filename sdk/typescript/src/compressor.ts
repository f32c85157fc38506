/** A smaller body fits in one packet anyway. */
const minBytes = 1024;
/** Random data is the slowest to compress, so a sample decides. */
const sampleBytes = 16 << 10;
const maxSkipped = 256;

type Bytes = Uint8Array<ArrayBuffer>;

interface Zlib {
  gzip(data: Bytes, options: object, done: (error: Error | null, result: Bytes) => void): void;
}

/** Compresses the requests of one producer, for as long as that makes them smaller. */
export class Compressor {
  /**
   * How many requests to send uncompressed, and how many after the next one that does not shrink.
   */
  #skip = 0;
  #penalty = 2;

  /** Returns the arguments of `fetch` for a Connect request, with gzip if that is worthwhile. */
  async compress(init: RequestInit): Promise<RequestInit> {
    const plain = init.body as Bytes;
    if (plain.length < minBytes || this.#skip-- > 0) return init;
    let body = await shrink(plain.subarray(0, sampleBytes));
    if (body && plain.length > sampleBytes) body = await shrink(plain);
    if (!body) {
      this.#skip = this.#penalty = Math.min(4 * this.#penalty, maxSkipped);
      return init;
    }
    this.#penalty = 2;
    const headers = new Headers(init.headers);
    headers.set("Content-Encoding", "gzip");
    return { ...init, headers, body };
  }
}

async function shrink(data: Bytes): Promise<Bytes | undefined> {
  const compressed = await gzip(data);
  return compressed.length > 0.9 * data.length ? undefined : compressed;
}

async function gzip(data: Bytes): Promise<Bytes> {
  // CompressionStream has no fast level. An import of zlib would break bundles for browsers.
  const { process } = globalThis as { process?: { getBuiltinModule?: (name: string) => unknown } };
  const zlib = process?.getBuiltinModule?.("node:zlib") as Zlib | undefined;
  if (!zlib) {
    const stream = new Blob([data]).stream().pipeThrough(new CompressionStream("gzip"));
    return new Uint8Array(await new Response(stream).arrayBuffer());
  }
  return new Promise((resolve, reject) => {
    zlib.gzip(data, { level: 1, chunkSize: data.length }, (error, result) => (error ? reject(error) : resolve(result)));
  });
}
