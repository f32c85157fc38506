// Shows the health that the broker has assessed.
import { ClusterHealth_State, type GetClusterStatusResponse, type HealthCause } from "@malachilog/client/v1/admin_pb";
import { queryOptions, useQuery, type UseQueryResult } from "@tanstack/react-query";
import { CircleCheck, CircleHelp, CircleX, type LucideIcon, TriangleAlert } from "lucide-react";
import type { ReactNode } from "react";
import { Link } from "wouter";
import { admin } from "../api/client";
import { describeError, findPostponedRenewal } from "../api/queries";
import { visible } from "../lib/format";
import { groupPath } from "../lib/paths";
import type { Tone } from "../ui/elements";
import { Loading } from "../ui/Loaded";
import { InlineMarkdown, Runbook } from "./Runbook";

export const healthQuery = queryOptions({
  queryKey: ["health"],
  // Without a quorum, the broker responds only after its own timeouts.
  queryFn: ({ signal }) => admin.getClusterStatus({ includeHealth: true }, { signal, timeoutMs: 10_000 }),
});

type Query = UseQueryResult<GetClusterStatusResponse>;
type Look = [label: string, tone: Tone, icon: LucideIcon];

const unknown: Look = ["Unknown", "neutral", CircleHelp];
const looks: Partial<Record<ClusterHealth_State, Look>> = {
  [ClusterHealth_State.HEALTHY]: ["Healthy", "good", CircleCheck],
  [ClusterHealth_State.DEGRADED]: ["Degraded", "warn", TriangleAlert],
  [ClusterHealth_State.DOWN]: ["Down", "bad", CircleX],
};

function lookOf({ data, error }: Query): Look {
  if (error) return findPostponedRenewal(error) ? unknown : ["Unreachable", "bad", CircleX];
  return (data?.health && looks[data.health.state]) ?? unknown;
}

export function HealthLink(): ReactNode {
  const query = useQuery({ ...healthQuery, refetchInterval: 15_000 });
  const [label, tone, Icon] = lookOf(query);
  const text = query.isPending ? "Checking…" : label;
  return (
    <Link href="/" className={`health-link ${tone}`} aria-label={`Health: ${text}`}>
      <Icon /> {text}
    </Link>
  );
}

export function Verdict({ query }: { query: Query }): ReactNode {
  if (query.isPending || findPostponedRenewal(query.error)) return <Loading />;
  const [label, tone, Icon] = lookOf(query);
  return (
    <section className={`verdict ${tone}`} aria-label="Health">
      <Icon />
      <div>
        <h2 aria-live="polite">{label}</h2>
        {query.isError ? (
          <>
            <p className="summary">This broker does not report its status. Other brokers may still serve.</p>
            <Runbook alert="ClusterDown" detail={describeError(query.error)} />
          </>
        ) : (
          <>
            <p className="summary">{query.data.health?.summary}</p>
            <ul>
              {query.data.health?.causes.map((cause, i) => (
                <Cause key={`${i}${cause.alert}`} cause={cause} />
              ))}
            </ul>
          </>
        )}
      </div>
    </section>
  );
}

function Cause({ cause: { text, alert, detail, topic, group } }: { cause: HealthCause }): ReactNode {
  return (
    <li>
      <InlineMarkdown text={visible(text)} />{" "}
      {topic && (
        <Link href={group ? groupPath(topic, group) : `/topics/${topic}/details`}>
          Show {group ? "group" : "ranges"}
        </Link>
      )}
      {(alert || detail) && <Runbook alert={alert.replace(/^Malachi/, "")} detail={detail} />}
    </li>
  );
}
