import { Code, MalachiError } from "@malachilog/client";
import type { UseQueryResult } from "@tanstack/react-query";
import { Component, type ReactNode } from "react";
import { describeError, hasCode } from "../api/queries";
import { formatTime, visible } from "../lib/format";
import { Notice } from "./elements";

export function Failure({ error, onRetry }: { error: unknown; onRetry?: () => void }): ReactNode {
  const text = visible(describeError(error), { keepLines: true });
  // An outage arrives as a chain of causes, which only an operator needs.
  const isLongOutage =
    error instanceof MalachiError && error.code === Code.Unavailable && !error.outcomeUnknown && text.length > 160;
  return (
    <Notice tone="bad">
      {isLongOutage ? (
        <details>
          <summary>The cluster cannot serve this request right now.</summary>
          {text}
        </details>
      ) : (
        text
      )}{" "}
      {onRetry && !hasCode(error, Code.InvalidArgument) && (
        <button className="link" onClick={onRetry}>
          Retry
        </button>
      )}
    </Notice>
  );
}

export function Loading(): ReactNode {
  return (
    <div className="loading" role="status">
      Loading…
    </div>
  );
}

/** Returns a query's latest data, unless its subject was deleted or is no longer visible. */
export function dataOf<T>(query: UseQueryResult<T>): T | undefined {
  return hasCode(query.error, Code.NotFound) || hasCode(query.error, Code.PermissionDenied) ? undefined : query.data;
}

/** Renders a query's data, or that it is loading or has failed. Old data is marked as stale. */
export function Loaded<T>({
  query,
  children,
}: {
  query: UseQueryResult<T>;
  children: (data: T) => ReactNode;
}): ReactNode {
  const data = dataOf(query);
  if (data === undefined) {
    return query.error ? <Failure error={query.error} onRetry={() => void query.refetch()} /> : <Loading />;
  }
  return (
    <>
      {query.error && (
        <Notice tone="warn">
          Stale: last updated at {formatTime(new Date(query.dataUpdatedAt))}. {visible(describeError(query.error))}
        </Notice>
      )}
      {children(data)}
    </>
  );
}

/** Keeps the navigation usable if a screen throws. */
export class Boundary extends Component<{ children: ReactNode }, { error?: unknown }> {
  override state: { error?: unknown } = {};

  static getDerivedStateFromError(error: unknown): { error: unknown } {
    return { error };
  }

  override render(): ReactNode {
    const { error } = this.state;
    return error ? <Failure error={error} onRetry={() => this.setState({ error: undefined })} /> : this.props.children;
  }
}
