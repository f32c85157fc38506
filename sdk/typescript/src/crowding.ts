/**
 * Over HTTP/1.1, all tabs of a browser share six connections to a host, and each stream holds one.
 * Further requests wait without any error, so only their timeouts show it.
 */
import { Code } from "@connectrpc/connect";
import { MalachiError } from "./errors.js";
import { Reason } from "./gen/malachi/v1/common_pb.js";

/** The streams of all clients in this page that are open, or waiting to open. */
let streams = 0;

/** Counts a stream until the returned function is called. */
export function noteStream(): () => void {
  streams++;
  return () => {
    streams--;
  };
}

/** Adds that limit to a browser's error, if it is the likely cause. Browsers use HTTP/2 only with TLS. */
export function explainTimeout(error: MalachiError, server: string): MalachiError {
  if (
    error.code !== Code.DeadlineExceeded ||
    error.reason !== Reason.REASON_UNSPECIFIED ||
    streams === 0 ||
    !server.startsWith("http:")
  ) {
    return error;
  }
  const message =
    `${error.message}; a browser opens at most six HTTP/1.1 connections to a host for all its tabs, and each ` +
    "feed holds one: close some tabs, follow several keys in one feed, or serve HTTPS, which allows HTTP/2";
  const { metadata, retryDelayMs, outcomeUnknown, cause } = error;
  return new MalachiError(error.code, message, { metadata, retryDelayMs, outcomeUnknown, cause });
}
