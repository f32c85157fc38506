import { Code, ConnectError } from "@connectrpc/connect";
import { codeFromString, codeToString } from "@connectrpc/connect/protocol-connect";
import { type ErrorDetail, ErrorDetailSchema, Reason } from "./gen/malachi/v1/common_pb.js";
import type { ProduceError } from "./gen/malachi/v1/produce_pb.js";

/** The optional properties of a {@link MalachiError}. */
export interface ErrorFields {
  reason?: Reason;
  metadata?: Readonly<Record<string, string>>;
  retryDelayMs?: number;
  outcomeUnknown?: boolean;
  cause?: unknown;
}

const temporaryReasons: readonly Reason[] = [
  Reason.UNAVAILABLE,
  Reason.NO_QUORUM,
  Reason.STALE_ROUTE,
  Reason.OVERLOADED,
  Reason.DISK_FULL,
  Reason.STORAGE_FAILED,
  Reason.SHUTTING_DOWN,
  Reason.DEADLINE,
  Reason.RANGE_BLOCKED,
  Reason.WRONG_CLUSTER,
];

const temporaryCodes: readonly Code[] = [Code.Unavailable, Code.DeadlineExceeded, Code.Aborted];

/** Codes that guarantee that the server did not apply the request. */
const rejectionCodes: readonly Code[] = [
  Code.InvalidArgument,
  Code.NotFound,
  Code.AlreadyExists,
  Code.PermissionDenied,
  Code.ResourceExhausted,
  Code.FailedPrecondition,
  Code.OutOfRange,
  Code.Unimplemented,
  Code.Unauthenticated,
];

/** Marks the errors of every copy of this module, such as its ESM and CommonJS builds. */
const brand = Symbol.for("@malachilog/client.MalachiError");

/** The error of every operation of this package. Match it by `reason`, not by its message. */
export class MalachiError extends Error {
  override readonly name = "MalachiError";
  /** The Connect status code. After an abort it is `Canceled`, and `cause` is the reason. */
  readonly code: Code;
  /** The cause that the broker gave, or `REASON_UNSPECIFIED`. */
  readonly reason: Reason;
  /** Context from the broker, such as `request_id`. */
  readonly metadata: Readonly<Record<string, string>>;
  /** The backoff that the broker recommends, or 0. */
  readonly retryDelayMs: number;
  /** The write may have been applied despite the error. */
  readonly outcomeUnknown: boolean;

  constructor(code: Code, message: string, fields: ErrorFields = {}) {
    super(message, fields.cause === undefined ? {} : { cause: fields.cause });
    this.code = code;
    this.reason = fields.reason ?? Reason.REASON_UNSPECIFIED;
    this.metadata = fields.metadata ?? {};
    this.retryDelayMs = fields.retryDelayMs ?? 0;
    this.outcomeUnknown = fields.outcomeUnknown ?? false;
    Object.defineProperty(this, brand, { value: true });
  }

  /** @internal */
  static override [Symbol.hasInstance](value: unknown): boolean {
    if (this !== MalachiError) return super[Symbol.hasInstance](value);
    return typeof value === "object" && value !== null && brand in value;
  }

  /** Whether a retry may succeed. With `outcomeUnknown`, it may apply a write twice. */
  get temporary(): boolean {
    if (this.reason === Reason.REASON_UNSPECIFIED) return temporaryCodes.includes(this.code) || this.retryDelayMs > 0;
    if (this.reason in Reason) return temporaryReasons.includes(this.reason);
    return this.retryDelayMs > 0; // a reason of a later version
  }

  /** Returns this error with another `outcomeUnknown`. */
  withOutcome(outcomeUnknown: boolean): MalachiError {
    if (outcomeUnknown === this.outcomeUnknown) return this;
    const { reason, metadata, retryDelayMs, cause } = this;
    return new MalachiError(this.code, this.message, { reason, metadata, retryDelayMs, cause, outcomeUnknown });
  }
}

export function invalid(message: string): MalachiError {
  return new MalachiError(Code.InvalidArgument, message, { reason: Reason.INVALID_ARGUMENT });
}

/** Returns an option's value, or throws if it is not an integer from `min` to `max`. */
export function checkRange(name: string, value: number, min: number, max: number): number {
  if (value >= min && value <= max && Math.floor(value) === value) return value;
  throw invalid(
    `${name} is ${typeof value === "number" ? value : `of type ${typeof value}`}: use an integer from ${min} to ${max}`,
  );
}

export function canceled(signal: AbortSignal, outcomeUnknown = false): MalachiError {
  return new MalachiError(Code.Canceled, "the operation was aborted", { cause: signal.reason, outcomeUnknown });
}

/** Every response of a running broker has this header. */
export const clusterHeader = "Malachi-Cluster";
/** The client works without these calls, so a proxy need not route them. */
const optionalCalls = /\/(WhoAmI|GetRoutes)$/;

/** Throws the error of a proxy's response. Connect would report most of them as unknown. */
export async function checkProxyResponse(response: Response, server: string, url: string): Promise<Response> {
  const { status } = response;
  // A proxy without a backend responds with 404, as while its brokers restart.
  const isUnrouted = status === 404 && !response.headers.has(clusterHeader) && !optionalCalls.test(url);
  if (![401, 408, 413].includes(status) && status < 500 && !isUnrouted) return response;
  const copy = response.clone();
  const body = (await copy.json().catch(() => null)) as { code?: string } | null;
  if (codeFromString(body?.code ?? "")) return response; // from a broker
  if (status !== 413) {
    const code = status === 401 ? Code.Unauthenticated : Code.Unavailable;
    throw new MalachiError(code, `${server}: HTTP status ${status}`, { outcomeUnknown: true });
  }
  const advice = "raise its limit, such as client_max_body_size in nginx, or send less at once";
  const message = `${server}: a proxy refused the request as too large (HTTP status 413): ${advice}`;
  throw new MalachiError(Code.ResourceExhausted, message, { reason: Reason.LIMIT_EXCEEDED });
}

/** Converts whatever a Connect transport throws. */
export function fromTransport(thrown: unknown, server: string): MalachiError {
  if (thrown instanceof MalachiError) return thrown;
  const error = ConnectError.from(thrown);
  if (error.cause instanceof MalachiError) return error.cause;
  const [detail] = error.findDetails(ErrorDetailSchema);
  if (detail) return fromDetail(error.code, error.rawMessage, detail);
  if ([...error.metadata].length > 0) {
    // A response without a detail, as from a proxy.
    const message = `${server}: ${codeToString(error.code)}: ${error.rawMessage}`;
    return new MalachiError(error.code, message, { outcomeUnknown: !rejectionCodes.includes(error.code) });
  }
  if (error.rawMessage.startsWith("serialize")) return invalid(error.rawMessage);
  // No complete response arrived. Ignore Connect's code: truncation gives InvalidArgument.
  let root: Error = error;
  while (root.cause instanceof Error) root = root.cause;
  if (root instanceof AggregateError && root.errors[0] instanceof Error) root = root.errors[0];
  // Only Node.js tells whether the connection was ever made.
  const neverSent = "syscall" in root && (root.syscall === "connect" || root.syscall === "getaddrinfo");
  const code = error.code === Code.DeadlineExceeded ? error.code : Code.Unavailable;
  return new MalachiError(code, `${server}: ${root.message}`, { outcomeUnknown: !neverSent, cause: error.cause });
}

/** Converts the error of some records in a successful response. */
export function fromProduceError({ code, message, detail }: ProduceError): MalachiError {
  return fromDetail(codeFromString(code) ?? Code.Unknown, message, detail);
}

function fromDetail(code: Code, message: string, detail: ErrorDetail | undefined): MalachiError {
  const { seconds = 0n, nanos = 0 } = detail?.retryDelay ?? {};
  return new MalachiError(code, message, { ...detail, retryDelayMs: Number(seconds) * 1000 + nanos / 1e6 });
}
