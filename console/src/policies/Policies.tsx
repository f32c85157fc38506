import type { DescField } from "@bufbuild/protobuf";
import { type Policy, PolicySettingsSchema } from "@malachilog/client/v1/admin_pb";
import { useQuery } from "@tanstack/react-query";
import { Plus } from "lucide-react";
import type { ReactNode } from "react";
import { Link } from "wouter";
import { useCaller } from "../api/caller";
import { admin, slow } from "../api/client";
import { policiesQuery, topicsQuery } from "../api/queries";
import { formatCount } from "../lib/format";
import { navigate } from "../lib/location";
import { ActionForm, DialogButton } from "../ui/Dialog";
import { Card, Known, Page, TextField } from "../ui/elements";
import { Loaded } from "../ui/Loaded";
import { Table } from "../ui/Table";
import { printSetting } from "./settings";

const { field } = PolicySettingsSchema;

function printLimits(policy: Policy, ...fields: DescField[]): string {
  return (
    fields
      .map((f) => printSetting(policy.effective, f))
      .filter((text) => text && text !== "off")
      .join(", ") || "no limit"
  );
}

export function Policies(): ReactNode {
  const policies = useQuery(policiesQuery);
  const topics = useQuery(topicsQuery);
  const countTopics = (p: Policy): number | undefined =>
    topics.isError ? undefined : topics.data?.filter((t) => t.policy === p.name).length;
  const create = useCaller().can("ADMINISTER_CLUSTER") && (
    <DialogButton label="Create policy" kind="primary" icon={<Plus />}>
      <ActionForm
        submit="Create"
        action={async (fields) => {
          const name = fields("name").trim();
          await admin.createPolicy({ name }, slow);
          navigate(`/policies/${name}`);
        }}
      >
        <TextField
          label="Name"
          name="name"
          required
          hint="It inherits all settings from default until you change them."
        />
      </ActionForm>
    </DialogButton>
  );
  return (
    <Page title="Policies" actions={create}>
      <Card>
        <Loaded query={policies}>
          {(all) => (
            <Table
              name="policies"
              rows={all}
              rowId={(p) => p.name}
              columns={[
                {
                  header: "Name",
                  sort: (p) => p.name,
                  cell: (p) => (
                    <div className="name">
                      <Link href={`/policies/${p.name}`}>{p.name}</Link>
                    </div>
                  ),
                },
                {
                  header: "Replication",
                  cell: (p) => `${printSetting(p.effective, field.replicationFactor)}, acknowledged by ${p.quorum}`,
                },
                { header: "Retention", cell: (p) => printLimits(p, field.retentionMaxAge, field.retentionMaxBytes) },
                { header: "Tiering", cell: (p) => printSetting(p.effective, field.tiering) },
                {
                  header: "Local retention",
                  cell: (p) => printLimits(p, field.localRetentionMaxAge, field.localRetentionMaxBytes),
                },
                {
                  header: "Topics",
                  numeric: true,
                  cell: (p) => <Known value={countTopics(p)} loading={topics.isPending} format={formatCount} />,
                },
              ]}
            />
          )}
        </Loaded>
      </Card>
    </Page>
  );
}
