import { type DescMessage, type DescMethodUnary, isMessage, type MessageInitShape } from "@bufbuild/protobuf";
import { Code, ConnectError, type Transport, type UnaryResponse } from "@connectrpc/connect";
import { createConnectTransport, createGrpcWebTransport } from "@connectrpc/connect-web";
import { checkFunctions, checkOptions, describeType } from "./arguments.js";
import { type Broker, Brokers, type Servers } from "./brokers.js";
import type { Compressor } from "./compressor.js";
import { type Credential, CredentialCache } from "./credential.js";
import { explainTimeout } from "./crowding.js";
import {
  canceled,
  checkProxyResponse,
  checkRange,
  clusterHeader,
  fromTransport,
  invalid,
  MalachiError,
} from "./errors.js";
import { AccessService } from "./gen/malachi/v1/access_pb.js";
import { Reason } from "./gen/malachi/v1/common_pb.js";
import { GetCursorResponseSchema } from "./gen/malachi/v1/fetch_pb.js";
import { GetRoutesResponseSchema, ProduceService } from "./gen/malachi/v1/produce_pb.js";
import type { Logger } from "./log.js";
import type { Tracer } from "./tracer.js";
import { type Abortable, abortable, backoffMs, follow, sleep, throwIfAborted } from "./wait.js";

const zoneHeader = "Malachi-Zone";
const discoverHeader = "Malachi-Discover";
const serversHeader = "Malachi-Servers";
const zoneServerHeader = "Malachi-Zone-Server";
/** The lowest feature level of a cluster that this package supports. */
const floorLevel = 23;
/** Retries are logged once they have lasted this long, and then at most once per interval. */
const retryWarning = { afterMs: 5000, intervalMs: 30_000 };

export interface ClientOptions {
  /** Base URLs of brokers or of a proxy. One reachable address is enough. */
  servers: readonly string[];
  /** Sent as `Authorization: Bearer`. */
  credential?: Credential | undefined;
  /** Send the credential over plain HTTP to hosts other than loopback. */
  allowInsecureCredential?: boolean;
  /** Fail over to the brokers that the cluster advertises. It is on, except in browsers. */
  discovery?: boolean;
  /** The availability zone in which to keep reads and keyless records, or `auto` for the broker's. */
  zone?: string | undefined;
  /** The default is `connect`. */
  protocol?: "connect" | "grpc-web";
  /** Replaces the global `fetch`, for example to add tracing headers. */
  fetch?: typeof fetch;
  /** Limit for one attempt. The default is 10 s. */
  requestTimeoutMs?: number;
  /** How long a call or a record is retried. The default is 2 minutes; `Infinity` is allowed. */
  retryTimeoutMs?: number;
  /** Receives warnings, such as those about long retries. The default is `console`. */
  logger?: Logger | undefined;
  /** Creates spans for records. See `@malachilog/client/otel`. */
  tracer?: Tracer | undefined;
}

/** The forms in which a client accepts {@link ClientOptions}. */
export type ClientInput = Omit<ClientOptions, "servers"> & { servers: Servers };

/** The broker that a consumer's calls use while it works. */
export interface Affinity {
  broker?: Broker;
  moving?: boolean;
}

export interface CallOptions extends Abortable {
  affinity?: Affinity;
  /** The topic with which to check the cluster's level, or empty for no check. By default, the request's. */
  topic?: string | undefined;
  /** Limit for one attempt. */
  attemptMs?: number | undefined;
  /** Limit for all attempts. 0 allows a single one. */
  retryMs?: number | undefined;
  /** The call must not be repeated after an unknown outcome. */
  atMostOnce?: boolean;
  /** Called for each attempt whose outcome is unknown. */
  onUnknown?: () => void;
  /** Called before each retry. It can end the call by throwing. */
  onRetry?: () => void;
  headers?: Headers;
  /** Compresses the request, if the protocol is Connect. */
  compressor?: Compressor | undefined;
}

type Send<T> = (broker: Broker, headers: Headers, timeoutMs: number) => Promise<T>;

/** Makes calls to one cluster, with credentials, retries and failover. */
export class Connection {
  readonly requestTimeoutMs: number;
  readonly retryTimeoutMs: number;
  readonly zone: string;
  readonly logger: Logger;
  readonly tracer: Tracer | undefined;
  readonly inBrowser = "document" in globalThis || "WorkerGlobalScope" in globalThis;
  readonly #connect: (baseUrl: string, compressor?: Compressor) => Transport;
  readonly #brokers: Brokers;
  readonly #credential: CredentialCache | undefined;
  readonly #discovery: boolean;
  /** The first cluster ID seen. It goes with every call, and other clusters refuse those. */
  #cluster: string | null = null;
  /** Discovery is on, but no response has listed the brokers yet. */
  #needsDiscovery: boolean;
  /** The cluster's level is high enough, which is final, or a proxy hides it. */
  #isLevelChecked = false;
  #warnAt = 0;
  readonly #brokerWarnings = new Set<string>();

  constructor(options: ClientInput) {
    const { protocol = "connect", fetch: customFetch } = checkOptions(options);
    // eslint-disable-next-line @typescript-eslint/no-unnecessary-condition -- JavaScript callers can pass null
    const credential = options.credential ?? undefined;
    if (!["undefined", "string", "function"].includes(typeof credential)) {
      throw invalid(`credential is ${describeType(credential)}: use a string, or a function that returns one`);
    }
    checkFunctions(options, "fetch");
    this.logger = wrapLogger(options.logger ?? console);
    this.tracer = options.tracer;
    if (this.tracer && typeof this.tracer.startSend !== "function") {
      throw invalid("tracer is not a Malachi tracer: use openTelemetry() from @malachilog/client/otel");
    }
    if (!["connect", "grpc-web"].includes(protocol)) throw invalid(`protocol is ${protocol}: use connect or grpc-web`);
    this.#connect = (baseUrl, compressor) => {
      const send: typeof fetch = async (url, init) =>
        checkProxyResponse(await (customFetch ?? fetch)(url, init), baseUrl, url as string);
      const settings = { baseUrl, useBinaryFormat: true, fetch: send };
      if (protocol !== "connect") return createGrpcWebTransport(settings);
      if (compressor) settings.fetch = async (url, init) => send(url, await compressor.compress(init ?? {}));
      return createConnectTransport(settings);
    };
    this.requestTimeoutMs = checkRange("requestTimeoutMs", options.requestTimeoutMs ?? 10_000, 1, 3_600_000);
    this.retryTimeoutMs = checkRange("retryTimeoutMs", options.retryTimeoutMs ?? 120_000, 1, Infinity);
    this.zone = options.zone ?? "";
    if (typeof this.zone !== "string" || /[^ -~]/.test(this.zone)) {
      throw invalid("zone is not printable ASCII: use a name such as us-east-1a");
    }
    this.#needsDiscovery = this.#discovery = options.discovery ?? !this.inBrowser;
    this.#credential = credential === undefined ? undefined : new CredentialCache(credential, this.requestTimeoutMs);
    this.#brokers = new Brokers(
      options.servers,
      this.#connect,
      credential !== undefined && !options.allowInsecureCredential,
    );
  }

  /** Makes a unary call. It throws only {@link MalachiError}. */
  async unary<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    options: CallOptions,
  ): Promise<UnaryResponse<I, O>> {
    const { compressor, topic = (request as { topic?: string }).topic } = options;
    if (method.name !== ProduceService.method.getRoutes.name) await this.checkLevel(topic, options);
    const response = await this.retry(options, ({ url, transport }, headers, timeoutMs) => {
      // Connect would add an event listener to a shared signal for each call.
      const [{ signal }, unlisten] = follow(options.signal);
      const sender = compressor ? this.#connect(url, compressor) : transport;
      return sender.unary(method, signal, timeoutMs, headers, request).finally(unlisten);
    });
    const message: unknown = response.message;
    if (isMessage(message, GetRoutesResponseSchema) && message.level >= floorLevel) this.#isLevelChecked = true;
    if (
      this.#discovery &&
      (isMessage(message, GetRoutesResponseSchema) || isMessage(message, GetCursorResponseSchema))
    ) {
      this.#brokers.discover(message.servers);
      this.#needsDiscovery = false;
    }
    return response;
  }

  /**
   * Throws if the cluster is too old, because its brokers would ignore the fields that they do not
   * know, such as a tombstone or a filter. Whoever may use a topic may get its routes, which have the
   * level. Once the check has passed, it makes no call.
   */
  async checkLevel(topic: string | undefined, { signal, retryMs }: CallOptions): Promise<void> {
    if (this.#isLevelChecked || !topic) return;
    const routes = await this.unary(ProduceService.method.getRoutes, { topic }, { signal, retryMs }).catch(
      (error: unknown) => {
        if (!(error instanceof MalachiError) || error.temporary || error.code === Code.Canceled) throw error;
        // A broker's refusal has a reason, and the caller's own call gets a more precise one.
        this.#isLevelChecked ||= error.reason === Reason.REASON_UNSPECIFIED;
      },
    );
    if (!routes || routes.message.level >= floorLevel) return;
    const advice = `upgrade all brokers to 0.8.0 or later, and run malachi cluster level ${floorLevel}`;
    const message = `the cluster is too old for this client, which needs feature level ${floorLevel}: ${advice}`;
    throw new MalachiError(Code.FailedPrecondition, message, { reason: Reason.CONFLICT });
  }

  /** Calls `send` until it succeeds, fails permanently, or runs out of time. */
  async retry<T extends { header: Headers }>(options: CallOptions, send: Send<T>): Promise<T> {
    const start = performance.now();
    const deadline = start + (options.retryMs ?? this.retryTimeoutMs);
    for (let failures = 1; ; failures++) {
      try {
        return await this.#attempt(options, send);
      } catch (error) {
        if (!(error instanceof MalachiError)) throw error;
        if (error.outcomeUnknown) options.onUnknown?.();
        const failure = options.atMostOnce ? error : error.withOutcome(false);
        const delay = Math.max(backoffMs(failures), error.retryDelayMs);
        if (!failure.temporary || failure.outcomeUnknown || performance.now() + delay >= deadline) throw failure;
        this.reportRetry("a call", start, failure);
        await sleep(delay, options.signal);
        options.onRetry?.();
      }
    }
  }

  /** Logs an operation that began at `start` and is about to be retried, if it has taken long. */
  reportRetry(operation: string, start: number, error: MalachiError): void {
    const now = performance.now();
    if (now - start < retryWarning.afterMs || now < this.#warnAt) return;
    this.#warnAt = now + retryWarning.intervalMs;
    this.logger.warn(`still retrying ${operation} after ${Math.round((now - start) / 1000)} s: ${error.message}`);
  }

  /** Logs the warning that a broker has given for a write, unless it is empty or known. */
  reportWarning(warning: string | undefined): void {
    if (!warning || this.#brokerWarnings.has(warning)) return;
    this.#brokerWarnings.add(warning);
    this.logger.warn(warning);
  }

  /** Converts the error of a call to a broker, and fails over if the broker may be its cause. */
  recordFailure(broker: Broker, thrown: unknown, signal: AbortSignal | undefined): MalachiError {
    if (signal?.aborted) return canceled(signal, !(thrown instanceof MalachiError));
    const error = fromTransport(thrown, broker.url);
    if (error.code === Code.Unavailable || error.code === Code.DeadlineExceeded) this.#brokers.failOver(broker);
    return error;
  }

  /** Forgets the credential in a stream's request headers, after it has ended that stream. */
  discardCredential(headers: Headers): void {
    this.#credential?.discard(headers.get("Authorization")?.replace("Bearer ", "") ?? "");
  }

  /** Moves to the next broker, after a failure that was reported inside a successful response. */
  failOver(): void {
    this.#brokers.failOver(this.#brokers.current);
  }

  /**
   * Moves a consumer to a known broker, or to a random one, so that reads are spread. It is
   * probed in the background first, so an unreachable address delays no call. A zone overrides it.
   */
  move(affinity: Affinity, server: string | undefined, signal: AbortSignal): void {
    const to = this.#brokers.choose(server);
    if (!to || this.zone || affinity.moving) return;
    if (to.checked) {
      affinity.broker = to;
      return;
    }
    affinity.moving = true;
    void this.#probe(to, signal, this.requestTimeoutMs / 2)
      .then(
        () => (affinity.broker = to),
        () => signal.aborted || (to.failedAt = performance.now()),
      )
      .finally(() => (affinity.moving = false));
  }

  async #attempt<T extends { header: Headers }>(options: CallOptions, send: Send<T>, mayRenew = true): Promise<T> {
    const { signal, attemptMs = this.requestTimeoutMs } = options;
    throwIfAborted(signal);
    const token = this.#credential && (await abortable(this.#credential.get(), signal));
    const broker = options.affinity?.broker?.checked ? options.affinity.broker : this.#brokers.current;
    try {
      if (!broker.checked) await this.#probe(broker, signal, Math.min(attemptMs, this.requestTimeoutMs / 2));
      const headers = new Headers(options.headers);
      if (this.#cluster) headers.set(clusterHeader, this.#cluster);
      if (this.zone) headers.set(zoneHeader, this.zone);
      if (this.#needsDiscovery) headers.set(discoverHeader, "1");
      if (token) headers.set("Authorization", `Bearer ${token}`);
      const response = await send(broker, headers, attemptMs);
      this.#cluster ??= response.header.get(clusterHeader);
      const servers = this.#needsDiscovery && response.header.get(serversHeader);
      if (servers) {
        this.#brokers.discover(servers.split(" "));
        this.#needsDiscovery = false;
      }
      const local = response.header.get(zoneServerHeader);
      if (local) {
        if (this.#discovery) this.#brokers.add(local);
        this.#brokers.follow(broker, local);
      }
      return response;
    } catch (thrown) {
      const failure = this.recordFailure(broker, thrown, signal);
      const error = this.inBrowser ? explainTimeout(failure, broker.url) : failure;
      // A newer token may name more keys, as after its user has joined a room.
      const isOutdated = error.code === Code.Unauthenticated || error.metadata.limit === "token_keys";
      if (!token || !isOutdated) throw error;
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
    const [call, unlisten] = follow(signal);
    const probe = broker.transport.unary(AccessService.method.whoAmI, call.signal, timeoutMs, undefined, {});
    const headers = await probe.finally(unlisten).then(
      (response) => response.header,
      (thrown: unknown) => {
        const error = fromTransport(thrown, broker.url);
        if (error.temporary) throw error.withOutcome(false);
        return ConnectError.from(thrown).metadata; // a refusal names the cluster too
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

function wrapLogger(logger: Logger): Logger {
  if (typeof logger.warn !== "function") throw invalid("logger has no warn method: use an object such as console");
  return {
    warn(message) {
      try {
        logger.warn(`malachi: ${message}`);
      } catch {
        console.warn(`malachi: ${message}`); // a failing logger must not stop a producer or a member
      }
    },
  };
}

/** The part of `Client` that its consumers need. */
export abstract class BaseClient {
  /** @internal */
  readonly connection: Connection;
  /** Makes the type nominal, so that no other object passes for a client. */
  declare private readonly brand: never;

  constructor(options: ClientInput) {
    this.connection = new Connection(options);
  }
}

export function connectionOf(client: BaseClient): Connection {
  const connection = (client as Partial<BaseClient> | null | undefined)?.connection;
  if (!connection) throw invalid("the first argument is not a Client: create one with new Client({ servers })");
  return connection;
}
