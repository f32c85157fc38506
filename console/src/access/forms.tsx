import { timestampFromMs } from "@bufbuild/protobuf/wkt";
import { type ApiKey, ClusterRole, type User } from "@malachilog/client/v1/access_pb";
import { type ReactNode, useState } from "react";
import { access, slow } from "../api/client";
import { download } from "../lib/download";
import { parsePatterns, printPatterns } from "../lib/patterns";
import { parseCount, parseDuration, parseSize, printSize } from "../lib/units";
import { ActionForm, type Fields } from "../ui/Dialog";
import { Code, Field, Notice, TextField } from "../ui/elements";
import { actions } from "./grants";
import { generateKey } from "./keys";

/** Returns a warning if some brokers may still honor what was revoked. */
export function warnUnconfirmed({ unconfirmedBrokers }: { unconfirmedBrokers: string[] }): ReactNode {
  if (unconfirmedBrokers.length === 0) return null;
  return (
    <Notice tone="warn">
      The change is stored, but these brokers did not confirm it, and honor the old rights until they reconnect:{" "}
      {unconfirmedBrokers.join(", ")}
    </Notice>
  );
}

const hints = {
  write: "Topics, such as shop.*",
  read: "Topics, without a group",
  consume: "TOPIC/GROUP; includes read",
  group: "Kafka groups; also needs consume",
  transaction: "Transactional IDs and named producers",
  subject: "Schema subjects to change",
  manage: "Topics, without their records",
  policy: "Policies for managed topics",
};

export function EditUser(props: { user?: User }): ReactNode {
  const [user] = useState(props.user); // as the form was opened, so a concurrent change is a conflict
  const save = async (field: Fields): Promise<ReactNode> => {
    const patterns = actions.map((action): [string, string[]] => [action, parsePatterns(field(action))]);
    const changed = {
      name: user?.name ?? field("name").trim(),
      keys: user?.keys,
      grants: { ...Object.fromEntries(patterns), cluster: Number(field("cluster")) },
      oidc: field("oidc")
        .split("\n")
        .map((line) => line.trim())
        .filter(Boolean),
      limits: {
        writeBytesPerSecond: parseSize(field("writeRate").trim() || "0"),
        readBytesPerSecond: parseSize(field("readRate").trim() || "0"),
        openCalls: Number(parseCount(field("openCalls").trim() || "0")),
        ranges: Number(parseCount(field("ranges").trim() || "0")),
      },
    };
    return warnUnconfirmed(await access.putUser({ user: changed, expectVersion: user?.version ?? 0n }, slow));
  };
  const rate = (bytes: bigint | undefined): string => (bytes ? printSize(bytes) : "");
  return (
    <ActionForm submit={user ? "Save" : "Create"} action={save}>
      {!user && <TextField label="Name" name="name" required />}
      <div className="columns">
        {actions.map((action) => (
          <TextField
            key={action}
            label={action.replace(/^./, (c) => c.toUpperCase())}
            name={action}
            hint={hints[action]}
            defaultValue={printPatterns(user?.grants?.[action] ?? [])}
          />
        ))}
        <Field label="Cluster role">
          {(control) => (
            <select name="cluster" defaultValue={user?.grants?.cluster} {...control}>
              {["none", "view", "operate", "admin"].map((role, i) => (
                <option key={role} value={ClusterRole.CLUSTER_ROLE_UNSPECIFIED + i}>
                  {role}
                </option>
              ))}
            </select>
          )}
        </Field>
        <TextField
          label="Write limit per second"
          name="writeRate"
          placeholder="unlimited"
          defaultValue={rate(user?.limits?.writeBytesPerSecond)}
        />
        <TextField
          label="Read limit per second"
          name="readRate"
          placeholder="unlimited"
          defaultValue={rate(user?.limits?.readBytesPerSecond)}
        />
        <TextField
          label="Open calls"
          name="openCalls"
          placeholder="unlimited"
          defaultValue={user?.limits?.openCalls || ""}
        />
        <TextField
          label="Range limit"
          name="ranges"
          placeholder="unlimited"
          defaultValue={user?.limits?.ranges || ""}
        />
        <Field label="OIDC claims" hint="Any line suffices: CLAIM=VALUE, or CLAIM == VALUE && CLAIM == VALUE">
          {(control) => (
            <textarea name="oidc" rows={1} spellCheck={false} defaultValue={user?.oidc.join("\n")} {...control} />
          )}
        </Field>
      </div>
    </ActionForm>
  );
}

export function DeleteUser({ user: { name } }: { user: User }): ReactNode {
  return (
    <ActionForm
      submit="Delete user"
      confirm={name}
      action={async () => warnUnconfirmed(await access.deleteUser({ name }, slow))}
    >
      <p>This revokes all of the user's credentials, deletes its ALLOW ACLs, and ends its open streams.</p>
    </ActionForm>
  );
}

export function CreateKey({ user }: { user: User }): ReactNode {
  // A retry registers the same key: the first attempt may have stored its hash.
  const [generated, setGenerated] = useState<{ key: string; hash: string }>();
  const create = async (field: Fields): Promise<ReactNode> => {
    const lifetime = field("expires").trim();
    const expireTime = lifetime
      ? timestampFromMs(Date.now() + Number(parseDuration(lifetime) / 1_000_000n))
      : undefined;
    const { key, hash } = generated ?? (await generateKey());
    setGenerated({ key, hash });
    const keys = [...user.keys.filter((k) => k.hash !== hash), { hash, expireTime }];
    const { name, grants, limits, oidc, version } = user;
    await access.putUser({ user: { name, grants, limits, oidc, keys }, expectVersion: version }, slow);
    return (
      <>
        <Notice tone="warn">Save the key now. The cluster stores only its hash, so it cannot be shown again.</Notice>
        <Code>{key}</Code>
        <button onClick={() => download(`${name}.key`, [`${key}\n`])}>Download {name}.key</button>
      </>
    );
  };
  return (
    <ActionForm submit="Create key" action={create}>
      <TextField label="Expires after" name="expires" placeholder="never" hint="A duration, such as 90d" />
    </ActionForm>
  );
}

export function RevokeKey({ user, apiKey }: { user: User; apiKey: ApiKey }): ReactNode {
  const keys = user.keys.filter((k) => k.hash !== apiKey.hash);
  return (
    <ActionForm
      submit="Revoke key"
      confirm={apiKey.id}
      action={async () =>
        warnUnconfirmed(await access.putUser({ user: { ...user, keys }, expectVersion: user.version }, slow))
      }
    >
      <p>Programs that use this key of {user.name}, or one of its tokens, stop working.</p>
    </ActionForm>
  );
}
