import { ClusterRole, type Grants } from "@malachilog/client/v1/access_pb";
import type { ReactNode } from "react";
import { visibleName } from "../lib/format";
import { Badge } from "../ui/elements";

export const actions = ["write", "read", "consume", "group", "transaction", "subject", "manage", "policy"] as const;

export function listGrants(grants: Grants | undefined): string[] {
  const role = grants?.cluster ? [`cluster ${ClusterRole[grants.cluster].toLowerCase()}`] : [];
  return [...role, ...actions.flatMap((action) => grants?.[action].map((pattern) => `${action} ${pattern}`) ?? [])];
}

export function GrantList({ grants }: { grants: Grants | undefined }): ReactNode {
  const all = listGrants(grants);
  return all.length === 0 ? (
    "None"
  ) : (
    <span className="row">
      {all.map((g) => (
        <Badge key={g}>{visibleName(g)}</Badge>
      ))}
    </span>
  );
}
