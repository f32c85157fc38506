import { timestampMs } from "@bufbuild/protobuf/wkt";
import { AccessMode, type GetAccessStatusResponse, type User } from "@malachilog/client/v1/access_pb";
import { useQuery } from "@tanstack/react-query";
import { Plus } from "lucide-react";
import { type ReactNode, useState } from "react";
import { useCaller } from "../api/caller";
import { access, listAll } from "../api/client";
import { nameBrokers } from "../api/queries";
import { formatBytes, formatCount, formatTime, plural, visible } from "../lib/format";
import { useParam } from "../lib/location";
import { InlineMarkdown } from "../overview/Runbook";
import { healthQuery } from "../overview/Verdict";
import { Dialog, DialogButton } from "../ui/Dialog";
import { Badge, Card, Empty, Facts, Notice, Page } from "../ui/elements";
import { Loaded } from "../ui/Loaded";
import { SearchBox, Table } from "../ui/Table";
import { AclList, Acls, aclsIn } from "./Acls";
import { CreateKey, DeleteUser, EditUser, RevokeKey } from "./forms";
import { GrantList } from "./grants";
import { SignInForm } from "./SignIn";

const brokerId = /\b[0-9a-f]{16}\b/g;

const modes: Partial<Record<AccessMode, ReactNode>> = {
  [AccessMode.OPEN]: (
    <>
      <Badge tone="warn">open</Badge> Anyone who reaches the API can read, write and delete everything.
    </>
  ),
  [AccessMode.AUDIT]: (
    <>
      <Badge tone="warn">audit</Badge> All calls pass. Those without their grant are recorded.
    </>
  ),
  [AccessMode.ENFORCE]: (
    <>
      <Badge tone="good">enforce</Badge> Calls need their grants.
    </>
  ),
};

export function Access(): ReactNode {
  const caller = useCaller();
  const { me } = caller;
  const action = caller.can("MANAGE_USERS") ? (
    <DialogButton label="Create user" kind="primary" icon={<Plus />}>
      <EditUser />
    </DialogButton>
  ) : (
    !caller.signedIn && (
      <DialogButton label="Sign in" kind="primary">
        <SignInForm />
      </DialogButton>
    )
  );
  return (
    <Page title="Access" actions={action}>
      <Card title="Your access">
        <Facts
          rows={[
            ["Mode", modes[me.mode]],
            ["Signed in as", caller.signedIn ? visible(caller.name) : "Not signed in"],
            ["Grants", (caller.signedIn || me.mode === AccessMode.ENFORCE) && <GrantList grants={me.grants} />],
            ["Kafka ACLs", aclsIn(me).length > 0 && <AclList acls={aclsIn(me)} />],
            ["Token expires", me.expireTime && formatTime(me.expireTime)],
          ]}
        />
      </Card>
      {caller.can("MANAGE_USERS") ? (
        <Administration />
      ) : (
        <p className="muted">
          <InlineMarkdown
            text={
              caller.signedIn
                ? "Managing users needs the grant `cluster admin`."
                : "To manage users, run `malachi key new admin.key`, restart the brokers with its hash in `admin_keys`, and sign in with that key."
            }
          />
        </p>
      )}
    </Page>
  );
}

/** The dialog belongs to the page, so that it can show a result after its row is gone. */
type Open = { title: string; form: (user: User) => ReactNode; user: User };

function Administration(): ReactNode {
  const users = useQuery({
    queryKey: ["users"],
    queryFn: ({ signal }) =>
      listAll(
        (page) => access.listUsers({ page, acceptDeny: true }, { signal }),
        (r) => r.users,
      ),
    refetchInterval: 15_000,
  });
  const status = useQuery({ queryKey: ["access"], queryFn: ({ signal }) => access.getAccessStatus({}, { signal }) });
  const nameBroker = nameBrokers(useQuery(healthQuery).data?.brokers);
  const [open, setOpen] = useState<Open>();
  const search = useParam("q").trim().toLowerCase();
  const button = (user: User, label: string, title: string, form: Open["form"]): ReactNode => (
    <button className="link" aria-label={title} onClick={() => setOpen({ title, form, user })}>
      {label}
    </button>
  );
  const keysOf = (user: User): ReactNode =>
    user.keys.map((k) => (
      <div key={k.hash} className="row">
        <span className="mono">{k.id}</span>
        {button(user, "Revoke", `Revoke key ${k.id}`, (u) => (
          <RevokeKey user={u} apiKey={k} />
        ))}
        <small className="wide">
          {k.expireTime &&
            `${timestampMs(k.expireTime) < Date.now() ? "Expired" : "Expires"} ${formatTime(k.expireTime, 10)}. `}
          {describeUse(status.isError ? undefined : status.data, user, k.id)}
        </small>
      </div>
    ));
  return (
    <>
      {status.data?.warnings.map((text) => (
        <Notice key={text} tone="warn">
          <InlineMarkdown text={visible(text.replace(brokerId, nameBroker).replace(/^./, (c) => c.toUpperCase()))} />
        </Notice>
      ))}
      <Card title="Users" actions={<SearchBox param="q" label="Search users" table="users" />}>
        <Loaded query={users}>
          {(all) => (
            <Table
              name="users"
              rows={all.filter((u) => u.name.toLowerCase().includes(search))}
              rowId={(u) => u.name}
              empty={<Empty title={all.length > 0 ? "No user matches" : "No users yet"} />}
              columns={[
                { header: "Name", sort: (u) => u.name, cell: (u) => <strong className="name">{u.name}</strong> },
                {
                  header: "Grants",
                  cell: (u) => (
                    <>
                      <GrantList grants={u.grants} />
                      {u.acls.length > 0 && <div>{plural(u.acls.length, "Kafka ACL")}</div>}
                      {u.denyAcls.length > 0 && <div>{plural(u.denyAcls.length, "DENY ACL")}</div>}
                    </>
                  ),
                },
                {
                  header: "Credentials",
                  cell: (u) => (
                    <>
                      {keysOf(u)}
                      {u.passwords?.scram[0] && <div>Password</div>}
                      {u.certificates?.subjects.map((subject) => (
                        <div key={subject}>
                          Certificate <code>{visible(subject)}</code>
                        </div>
                      ))}
                      {u.oidc.map((c, i) => (
                        <div key={c}>
                          {i === 0 ? "OIDC" : "or"} <code>{visible(c)}</code>
                        </div>
                      ))}
                    </>
                  ),
                },
                { header: "Limits", cell: describeLimits },
                {
                  header: "Actions",
                  cell: (user) => (
                    <div className="row actions">
                      {button(user, "Edit", `Edit ${user.name}`, (u) => (
                        <EditUser user={u} />
                      ))}
                      {user.name !== "anonymous" &&
                        button(user, "New key", `New key for ${user.name}`, (u) => <CreateKey user={u} />)}
                      {button(user, "Delete", `Delete ${user.name}`, (u) => (
                        <DeleteUser user={u} />
                      ))}
                    </div>
                  ),
                },
              ]}
            />
          )}
        </Loaded>
      </Card>
      <Acls users={users.data} />
      <Card title="Recent denials">
        <Loaded query={status}>{(data) => <Denials status={data} nameBroker={nameBroker} />}</Loaded>
      </Card>
      {open && (
        <Dialog title={open.title} onClose={() => setOpen(undefined)}>
          {open.form(users.data?.find((u) => u.name === open.user.name) ?? open.user)}
        </Dialog>
      )}
    </>
  );
}

function describeUse(status: GetAccessStatusResponse | undefined, user: User, keyId: string): string {
  const last = status?.keys.find((k) => k.user === user.name && k.keyId === keyId)?.lastTime;
  if (last) return `Last used ${formatTime(last, 16)}.`;
  return status?.unreachableBrokers.length === 0 ? "Not used since the brokers started." : "Last use unknown.";
}

function describeLimits({ limits }: User): ReactNode {
  const all = [
    limits?.writeBytesPerSecond && `write ${formatBytes(limits.writeBytesPerSecond)}/s`,
    limits?.readBytesPerSecond && `read ${formatBytes(limits.readBytesPerSecond)}/s`,
    limits?.openCalls && `${formatCount(limits.openCalls)} calls`,
    limits?.ranges && `${formatCount(limits.ranges)} ranges`,
  ];
  return all.filter(Boolean).join(", ") || "None";
}

function Denials(props: { status: GetAccessStatusResponse; nameBroker: (id: string) => string }): ReactNode {
  const { status } = props;
  return (
    <>
      {status.unreachableBrokers.length > 0 && (
        <Notice tone="warn">
          Not included: {visible(status.unreachableBrokers.map(props.nameBroker).join(", "))} did not respond.
        </Notice>
      )}
      <Table
        name="denials"
        rows={status.denials.map((denial, i) => ({ ...denial, id: String(i) }))}
        rowId={(d) => d.id}
        empty={<Empty title="No calls were denied" />}
        columns={[
          { header: "User", cell: (d) => d.user || <span className="unknown">invalid credential</span> },
          { header: "Address", cell: (d) => d.address },
          {
            header: "Missing grant or cause",
            cell: (d) => (d.missing ? <GrantList grants={d.missing} /> : visible(d.message)),
          },
          { header: "Calls", numeric: true, sort: (d) => d.count, cell: (d) => formatCount(d.count) },
          { header: "Last", cell: (d) => d.lastTime && formatTime(d.lastTime) },
        ]}
      />
    </>
  );
}
