import { useQuery } from "@tanstack/react-query";
import { type ReactNode, useMemo } from "react";
import { Link } from "wouter";
import { schemas } from "../api/client";
import { visible, visibleName } from "../lib/format";
import { subjectPath } from "../lib/paths";
import { CopyButton } from "../records/CopyButton";
import { Highlighted } from "../records/Highlighted";
import { indentJson, isJson } from "../records/payload";
import { Card, Code, Empty, Facts, Page } from "../ui/elements";
import { Loaded } from "../ui/Loaded";
import { registry } from "./registry";
import { printSchema } from "./text";
import "./schemas.css";

export const typeNames: Record<string, string> = { AVRO: "Avro", PROTOBUF: "Protobuf", JSON: "JSON" };

export function formatType(type = "AVRO"): string {
  return typeNames[type] ?? visible(type);
}

export function SchemaLink({ id, type }: { id: number; type?: string }): ReactNode {
  return (
    <Link href={`/schemas/ids/${id}`}>
      {type && `${formatType(type)} `}schema {id}
    </Link>
  );
}

export function VersionLink({ subject, version }: { subject: string; version: number }): ReactNode {
  return (
    <Link href={subjectPath(subject, version)}>
      {visibleName(subject)}, version {version}
    </Link>
  );
}

export function SchemaText({ title, text }: { title: string; text: string }): ReactNode {
  const content = useMemo(
    () =>
      isJson(text) ? <Highlighted tokens={indentJson(text, Infinity).tokens} /> : visible(text, { keepLines: true }),
    [text],
  );
  return (
    <Card title={title} actions={<CopyButton label="Copy" text={() => printSchema(text)} />}>
      <div className="form">
        <Code>{content}</Code>
      </div>
    </Card>
  );
}

/** The schema that a record names. It can be that of an outside registry, or of a deleted version. */
export function SchemaById({ id }: { id: string }): ReactNode {
  const isValid = /^[1-9]\d*$/.test(id) && Number(id) < 2 ** 31;
  return (
    <Page title={`Schema ${id}`} parent={["Schemas", "/schemas"]}>
      {isValid ? <Definition id={Number(id)} /> : <Empty title="This is not a schema ID" />}
    </Page>
  );
}

function Definition({ id }: { id: number }): ReactNode {
  const query = useQuery({
    queryKey: ["schema", id],
    queryFn: ({ signal }) => schemas.getSchema({ schema: { id } }, { signal }),
    refetchInterval: false,
  });
  const uses = useQuery(registry.uses(id)).data?.map((use) => (
    <div key={`${use.subject}@${use.version}`}>
      <VersionLink {...use} />
    </div>
  ));
  return (
    <Loaded query={query}>
      {({ type, text, references }) => (
        <>
          <Card>
            <Facts
              rows={[
                ["Type", formatType(type)],
                ["Registered as", uses?.length ? uses : undefined],
              ]}
            />
          </Card>
          <SchemaText title="Definition" text={text} />
          {references.map((r) => (
            <SchemaText key={r.name} title={`Reference ${visible(r.name)}`} text={r.text} />
          ))}
        </>
      )}
    </Loaded>
  );
}
