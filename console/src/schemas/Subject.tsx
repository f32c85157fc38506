import { keepPreviousData, useQuery } from "@tanstack/react-query";
import { type ReactNode, useMemo } from "react";
import { useCaller } from "../api/caller";
import { visible, visibleName } from "../lib/format";
import { setParams, useParam } from "../lib/location";
import { DialogButton } from "../ui/Dialog";
import { Card, Code, Empty, Facts, Page, Stat, Stats } from "../ui/elements";
import { dataOf, Loaded } from "../ui/Loaded";
import { Register } from "./Register";
import { registry, type Version } from "./registry";
import { formatType, SchemaText, VersionLink } from "./Schema";
import { Settings } from "./Subjects";
import { diffLines, printReferences, printSchema } from "./text";

export function Subject({ name }: { name: string }): ReactNode {
  const versions = useQuery(registry.versions(name));
  const newest = dataOf(versions)?.at(-1);
  // The previous data keeps an open form, while someone else registers a version.
  const latest = useQuery({
    ...registry.version(name, newest ?? "latest"),
    enabled: newest !== undefined,
    placeholderData: keepPreviousData,
  }).data;
  const register = useCaller({ schemaSubject: name }).can("CHANGE_SUBJECT") && latest && (
    <DialogButton label="New version" title={`New version of ${visibleName(name)}`} kind="primary">
      <Register subject={name} latest={latest} />
    </DialogButton>
  );
  return (
    <Page title={name} parent={["Schemas", "/schemas"]} actions={register}>
      <Loaded query={versions}>
        {(numbers) => (
          <>
            <Stats>
              <Stat label="Versions">{numbers.length}</Stat>
              <Settings subject={name} />
            </Stats>
            <Versions subject={name} numbers={numbers.toReversed()} />
          </>
        )}
      </Loaded>
    </Page>
  );
}

/** Shows the version that the URL names, or its difference from another. The numbers descend. */
function Versions({ subject, numbers }: { subject: string; numbers: number[] }): ReactNode {
  const [shown, other] = [parseInt(useParam("version")) || (numbers[0] ?? 1), parseInt(useParam("compare")) || 0];
  const query = useQuery(registry.version(subject, shown));
  const select = (label: string, param: string, value: number, none?: string): ReactNode => (
    <label className="inline">
      {label}
      <select value={value || ""} onChange={(event) => setParams({ [param]: event.target.value })}>
        {none && <option value="">{none}</option>}
        {value !== 0 && !numbers.includes(value) && <option>{value}</option>}
        {numbers.map((n) => (
          <option key={n}>{n}</option>
        ))}
      </select>
    </label>
  );
  const references = query.data?.references?.map((r) => (
    <div key={r.name}>
      <span className="mono">{visible(r.name)}</span>: <VersionLink subject={r.subject} version={r.version} />
    </div>
  ));
  return (
    <>
      <Card>
        <div className="card-head versions">
          {select("Version", "version", shown)}
          {numbers.length > 1 && select("Compare with", "compare", other, "none")}
        </div>
        <Loaded query={query}>
          {({ id, schemaType }) => (
            <Facts
              rows={[
                ["Schema ID", id],
                ["Type", formatType(schemaType)],
                ["References", references?.length ? references : "None"],
              ]}
            />
          )}
        </Loaded>
      </Card>
      {query.data &&
        (other ? (
          <Comparison from={other} to={query.data} />
        ) : (
          <SchemaText title="Definition" text={query.data.schema} />
        ))}
    </>
  );
}

function Comparison({ from, to }: { from: number; to: Version }): ReactNode {
  const query = useQuery(registry.version(to.subject, from));
  return (
    <Card title={`Changes from version ${from} to ${to.version}`}>
      <Loaded query={query}>{(before) => <Diff before={before} after={to} />}</Loaded>
    </Card>
  );
}

/** Unchanged lines around a change. */
const context = 8;

function listLines({ schema, references }: Version): string[] {
  return [...printSchema(schema).split("\n"), ...printReferences(references).map((r) => `reference ${r}`)];
}

function Diff({ before, after }: { before: Version; after: Version }): ReactNode {
  const lines = useMemo(() => diffLines(listLines(before), listLines(after)), [before, after]);
  if (lines.every(([change]) => change === " ")) return <Empty title="The texts are the same" />;
  const isShown = (i: number): boolean =>
    lines.slice(Math.max(0, i - context), i + context + 1).some(([change]) => change !== " ");
  return (
    <div className="form diff">
      <Code>
        {lines.map(([change, line], i) => {
          const text = `${change} ${visible(line, { keepLines: true })}\n`;
          if (change === "+")
            return (
              <ins key={i} className="good">
                {text}
              </ins>
            );
          if (change === "-")
            return (
              <del key={i} className="bad">
                {text}
              </del>
            );
          return isShown(i) ? text : (i === 0 || isShown(i - 1)) && "  …\n";
        })}
      </Code>
    </div>
  );
}
