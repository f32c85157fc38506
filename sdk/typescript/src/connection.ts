import { type DescMessage, type DescMethodUnary, isMessage, type MessageInitShape } from "@bufbuild/protobuf";
import { Code, ConnectError, type UnaryResponse } from "@connectrpc/connect";
import { createConnectTransport, createGrpcWebTransport } from "@connectrpc/connect-web";
import { type Broker, Brokers } from "./brokers.js";
import { type Credential, CredentialCache } from "./credential.js";
import { canceled, checkRange, fromTransport, invalid, MalachiError } from "./errors.js";
import { AccessService } from "./gen/malachi/v1/access_pb.js";
import { Reason } from "./gen/malachi/v1/common_pb.js";
import { GetCursorResponseSchema } from "./gen/malachi/v1/fetch_pb.js";
import { GetRoutesResponseSchema } from "./gen/malachi/v1/produce_pb.js";
import { type Abortable, abortable, backoffMs, sleep, throwIfAborted } from "./wait.js";

const clusterHeader = "Malachi-Cluster";

export interface ClientOptions {
  /** Base URLs of brokers or of a proxy. One reachable address is enough. */
  servers: readonly string[];
  /** Sent as `Authorization: Bearer`. */
  credential?: Credential | undefined;
  /** Send the credential over plain HTTP to hosts other than loopback. */
  allowInsecureCredential?: boolean;
  /** Fail over to the brokers that the cluster advertises. It is on, except in browsers. */
  discovery?: boolean;
  /** The default is `connect`. */
  protocol?: "connect" | "grpc-web";
  /** Replaces the global `fetch`, for example to add tracing headers. */
  fetch?: typeof fetch;
  /** Limit for one attempt. The default is 10 s. */
  requestTimeoutMs?: number;
  /** How long a call or a record is retried. The default is 2 minutes; `Infinity` is allowed. */
  retryTimeoutMs?: number;
}

export interface CallOptions extends Abortable {
  /** Limit for one attempt. */
  attemptMs?: number | undefined;
  /** Limit for all attempts. 0 allows a single one. */
  retryMs?: number | undefined;
  /** The call must not be repeated after an unknown outcome. */
  atMostOnce?: boolean;
  headers?: Headers;
}

type Send<T> = (broker: Broker, headers: Headers, timeoutMs: number) => Promise<T>;

/** Makes calls to one cluster, with credentials, retries and failover. */
export class Connection {
  readonly requestTimeoutMs: number;
  readonly retryTimeoutMs: number;
  readonly #brokers: Brokers;
  readonly #credential: CredentialCache | undefined;
  readonly #discovery: boolean;
  /** The first cluster ID seen. It goes with every call, and other clusters refuse those. */
  #cluster: string | null = null;

  constructor(options: ClientOptions) {
    const { credential, protocol = "connect" } = options;
    if (!["connect", "grpc-web"].includes(protocol)) throw invalid(`protocol is ${protocol}: use connect or grpc-web`);
    const createTransport = protocol === "connect" ? createConnectTransport : createGrpcWebTransport;
    this.requestTimeoutMs = checkRange("requestTimeoutMs", options.requestTimeoutMs ?? 10_000, 1, 3_600_000);
    this.retryTimeoutMs = checkRange("retryTimeoutMs", options.retryTimeoutMs ?? 120_000, 1, Infinity);
    this.#discovery = options.discovery ?? !("document" in globalThis || "WorkerGlobalScope" in globalThis);
    this.#credential = credential === undefined ? undefined : new CredentialCache(credential, this.requestTimeoutMs);
    this.#brokers = new Brokers(
      options.servers,
      (baseUrl) => createTransport({ baseUrl, useBinaryFormat: true, ...(options.fetch && { fetch: options.fetch }) }),
      credential !== undefined && !options.allowInsecureCredential,
    );
  }

  /** Makes a unary call. It throws only {@link MalachiError}. */
  async unary<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    options: CallOptions,
  ): Promise<UnaryResponse<I, O>> {
    const response = await this.retry(options, ({ transport }, headers, timeoutMs) =>
      transport.unary(method, options.signal, timeoutMs, headers, request),
    );
    const message: unknown = response.message;
    if (
      this.#discovery &&
      (isMessage(message, GetRoutesResponseSchema) || isMessage(message, GetCursorResponseSchema))
    ) {
      this.#brokers.discover(message.servers);
    }
    return response;
  }

  /** Calls `send` until it succeeds, fails permanently, or runs out of time. */
  async retry<T extends { header: Headers }>(options: CallOptions, send: Send<T>): Promise<T> {
    const deadline = performance.now() + (options.retryMs ?? this.retryTimeoutMs);
    for (let failures = 1; ; failures++) {
      try {
        return await this.#attempt(options, send);
      } catch (error) {
        if (!(error instanceof MalachiError)) throw error;
        const failure = options.atMostOnce ? error : error.withOutcome(false);
        const delay = Math.max(backoffMs(failures), error.retryDelayMs);
        if (!failure.temporary || failure.outcomeUnknown || performance.now() + delay >= deadline) throw failure;
        await sleep(delay, options.signal);
      }
    }
  }

  /** Converts the error of a call to a broker, and fails over if the broker may be its cause. */
  recordFailure(broker: Broker, thrown: unknown, signal: AbortSignal | undefined): MalachiError {
    if (signal?.aborted) return canceled(signal, !(thrown instanceof MalachiError));
    const error = fromTransport(thrown, broker.url);
    if (error.code === Code.Unavailable || error.code === Code.DeadlineExceeded) this.#brokers.failOver(broker);
    return error;
  }

  /** Moves to the next broker, after a failure that was reported inside a successful response. */
  failOver(): void {
    this.#brokers.failOver(this.#brokers.current);
  }

  async #attempt<T extends { header: Headers }>(options: CallOptions, send: Send<T>, mayRenew = true): Promise<T> {
    const { signal, attemptMs = this.requestTimeoutMs } = options;
    throwIfAborted(signal);
    const token = this.#credential && (await abortable(this.#credential.get(), signal));
    const broker = this.#brokers.current;
    try {
      if (!broker.checked) await this.#probe(broker, signal, Math.min(attemptMs, this.requestTimeoutMs / 2));
      const headers = new Headers(options.headers);
      if (this.#cluster) headers.set(clusterHeader, this.#cluster);
      if (token) headers.set("Authorization", `Bearer ${token}`);
      const response = await send(broker, headers, attemptMs);
      this.#cluster ??= response.header.get(clusterHeader);
      return response;
    } catch (thrown) {
      const error = this.recordFailure(broker, thrown, signal);
      if (!token || error.code !== Code.Unauthenticated) throw error;
      this.#credential.discard(token);
      // A key can be rotated and revoked while a long poll waits.
      const hasChanged = async (credential: CredentialCache): Promise<boolean> =>
        (await abortable(credential.get(), signal).catch(() => token)) !== token;
      if (mayRenew && (error.reason === Reason.TOKEN_EXPIRED || (await hasChanged(this.#credential)))) {
        return this.#attempt(options, send, false);
      }
      throw error;
    }
  }

  /**
   * Checks, without a credential, that a broker is up and belongs to this cluster. A dead broker
   * then makes no outcome unknown, and a reassigned address never sees the credential.
   */
  async #probe(broker: Broker, signal: AbortSignal | undefined, timeoutMs: number): Promise<void> {
    const headers = await broker.transport.unary(AccessService.method.whoAmI, signal, timeoutMs, undefined, {}).then(
      (response) => response.header,
      (thrown: unknown) => {
        const error = fromTransport(thrown, broker.url);
        if (error.temporary) throw error.withOutcome(false);
        return ConnectError.from(thrown).metadata; // older brokers have no WhoAmI
      },
    );
    const cluster = headers.get(clusterHeader);
    if (!broker.discovered) this.#cluster ??= cluster;
    if (cluster === null ? broker.discovered && this.#credential : cluster !== this.#cluster) {
      const message = `${broker.url} belongs to cluster ${cluster ?? "(none)"}, not ${this.#cluster ?? "(none)"}`;
      throw new MalachiError(Code.Unavailable, message, { reason: Reason.WRONG_CLUSTER });
    }
    broker.checked = true;
  }
}
