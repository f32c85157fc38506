import { useQuery } from "@tanstack/react-query";
import { Plus } from "lucide-react";
import type { ReactNode } from "react";
import { Link } from "wouter";
import { useCaller } from "../api/caller";
import { visibleName } from "../lib/format";
import { useParam } from "../lib/location";
import { subjectPath } from "../lib/paths";
import { DialogButton } from "../ui/Dialog";
import { Card, Empty, Known, Page, Stat, Stats } from "../ui/elements";
import { Loaded } from "../ui/Loaded";
import { SearchBox, Table } from "../ui/Table";
import { Register } from "./Register";
import { registry, type Version } from "./registry";
import { formatType } from "./Schema";

export function Subjects(): ReactNode {
  const query = useQuery(registry.subjects());
  const wanted = useParam("q").toLowerCase();
  const register = useCaller().can("CHANGE_SUBJECT") && query.data && (
    <DialogButton label="Register schema" kind="primary" icon={<Plus />}>
      <Register />
    </DialogButton>
  );
  const empty = wanted ? (
    <Empty title="No subject matches" />
  ) : (
    <Empty title="No subjects">
      A subject holds the versions of a schema, such as orders-value for the values of the topic orders. You see those
      of your topics and grants.
    </Empty>
  );
  return (
    <Page title="Schemas" actions={register}>
      <Loaded query={query}>
        {(all) => (
          <>
            <Stats>
              <Stat label="Subjects">{all.length}</Stat>
              <Settings subject="" />
            </Stats>
            <Card>
              <div className="card-head">
                <SearchBox param="q" label="Search subjects" table="subjects" />
              </div>
              <Table
                name="subjects"
                rows={all.filter((name) => name.toLowerCase().includes(wanted)).map((name) => ({ name }))}
                rowId={(s) => s.name}
                empty={empty}
                columns={[
                  {
                    header: "Subject",
                    sort: (s) => s.name,
                    cell: (s) => (
                      <div className="name">
                        <Link href={subjectPath(s.name)}>{visibleName(s.name)}</Link>
                      </div>
                    ),
                  },
                  { header: "Type", cell: (s) => <Latest subject={s.name} format={(v) => formatType(v.schemaType)} /> },
                  {
                    header: "Latest version",
                    numeric: true,
                    cell: (s) => <Latest subject={s.name} format={(v) => v.version} />,
                  },
                  { header: "Schema ID", numeric: true, cell: (s) => <Latest subject={s.name} format={(v) => v.id} /> },
                ]}
              />
            </Card>
          </>
        )}
      </Loaded>
    </Page>
  );
}

/** Only the rows of the current page are read. */
function Latest({ subject, format }: { subject: string; format: (version: Version) => ReactNode }): ReactNode {
  const query = useQuery(registry.version(subject, "latest"));
  return <Known value={query.data} loading={query.isPending} format={format} />;
}

/** The effective settings of a subject, or the registry's defaults for "". */
export function Settings({ subject }: { subject: string }): ReactNode {
  const [config, mode] = [useQuery(registry.config(subject)), useQuery(registry.mode(subject))];
  return (
    <>
      <Stat label={subject ? "Compatibility" : "Default compatibility"}>
        <Known value={config.data?.compatibilityLevel} loading={config.isPending} format={String} />
      </Stat>
      <Stat label={subject ? "Mode" : "Default mode"}>
        <Known value={mode.data?.mode} loading={mode.isPending} format={String} />
      </Stat>
    </>
  );
}
