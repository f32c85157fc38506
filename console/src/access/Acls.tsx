// The ACLs that Kafka's tools have created. They allow calls in addition to the grants, or deny them.
import { type Acl, Acl_Operation, Acl_ResourceType, type User } from "@malachilog/client/v1/access_pb";
import { useQuery } from "@tanstack/react-query";
import { type ReactNode, useState } from "react";
import { access, listAll, slow } from "../api/client";
import { visibleName } from "../lib/format";
import { useParam } from "../lib/location";
import { ActionForm, Dialog } from "../ui/Dialog";
import { Badge, Card, Empty } from "../ui/elements";
import { Loaded } from "../ui/Loaded";
import { SearchBox, Table } from "../ui/Table";
import { warnUnconfirmed } from "./forms";

type ListedAcl = Acl & { deny: boolean };

/** Joins the two lists in which the API returns ACLs. */
export function aclsIn(lists: { acls: Acl[]; denyAcls: Acl[] }): ListedAcl[] {
  return [...lists.acls.map((a) => ({ ...a, deny: false })), ...lists.denyAcls.map((a) => ({ ...a, deny: true }))];
}

const principalsWithoutUser = ["User:ANONYMOUS", "User:*"];

const resourceOf = (a: Acl): string => Acl_ResourceType[a.resourceType];

/** Describes an ACL without its principal, as in "READ on TOPIC prefix shop.". */
export function describeAcl(a: Acl): string {
  return `${Acl_Operation[a.operation]} on ${resourceOf(a)} ${a.prefixed ? "prefix " : ""}${visibleName(a.resourceName)}`;
}

const labelAcl = (a: ListedAcl): string => (a.deny ? "DENY " : "") + describeAcl(a);

export function AclList({ acls }: { acls: ListedAcl[] }): ReactNode {
  return (
    <span className="row">
      {acls.map((a, i) => (
        <Badge key={i}>{labelAcl(a)}</Badge>
      ))}
    </span>
  );
}

/** Shows nothing while the cluster has no ACLs. `users` is undefined until they are loaded. */
export function Acls({ users }: { users: User[] | undefined }): ReactNode {
  const query = useQuery({
    queryKey: ["acls"],
    queryFn: ({ signal }) =>
      listAll(
        (page) => access.listAcls({ page, acceptDeny: true }, { signal }),
        (r) => aclsIn(r),
      ),
    refetchInterval: 15_000,
  });
  const [deleting, setDeleting] = useState<ListedAcl>();
  const search = useParam("acl").trim().toLowerCase();
  const owned = users && new Set(users.flatMap((u) => aclsIn(u).map((a) => a.principal)));
  const lacksUser = (a: Acl): boolean =>
    owned?.has(a.principal) === false && !principalsWithoutUser.includes(a.principal);
  const isUnused = query.isPending || query.data?.length === 0;
  return (
    <>
      {!isUnused && (
        <Card title="Kafka ACLs" actions={<SearchBox param="acl" label="Search ACLs" table="acls" />}>
          <Loaded query={query}>
            {(all) => (
              <Table
                name="acls"
                rows={all.filter((a) => `${a.principal} ${a.resourceName}`.toLowerCase().includes(search))}
                rowId={(a) =>
                  JSON.stringify([a.principal, a.deny, a.resourceType, a.prefixed, a.resourceName, a.operation])
                }
                empty={<Empty title="No ACL matches" />}
                columns={[
                  {
                    header: "Principal",
                    sort: (a) => a.principal,
                    cell: (a) => (
                      <span className="name">
                        {visibleName(a.principal)} {lacksUser(a) && <Badge tone="warn">no user yet</Badge>}
                      </span>
                    ),
                  },
                  {
                    header: "Permission",
                    sort: (a) => Number(a.deny),
                    cell: (a) => (a.deny ? <Badge tone="warn">DENY</Badge> : "ALLOW"),
                  },
                  { header: "Operation", sort: (a) => a.operation, cell: (a) => Acl_Operation[a.operation] },
                  { header: "Resource", sort: (a) => a.resourceType, cell: resourceOf },
                  { header: "Pattern", cell: (a) => (a.prefixed ? "PREFIXED" : "LITERAL") },
                  { header: "Name", sort: (a) => a.resourceName, cell: (a) => visibleName(a.resourceName) },
                  {
                    header: "Actions",
                    cell: (a) => (
                      <button className="link" aria-label={`Delete ${labelAcl(a)}`} onClick={() => setDeleting(a)}>
                        Delete
                      </button>
                    ),
                  },
                ]}
              />
            )}
          </Loaded>
        </Card>
      )}
      {deleting && (
        <Dialog title="Delete an ACL" onClose={() => setDeleting(undefined)}>
          <ActionForm
            submit="Delete ACL"
            action={async () =>
              warnUnconfirmed(
                await access.changeAcls(deleting.deny ? { deleteDeny: [deleting] } : { delete: [deleting] }, slow),
              )
            }
          >
            <p>
              {visibleName(deleting.principal)} {deleting.deny ? "is no longer denied" : "loses"}{" "}
              {describeAcl(deleting)}. A tool that has declared this ACL can create it again.
            </p>
          </ActionForm>
        </Dialog>
      )}
    </>
  );
}
