import { CircleAlert, Info, TriangleAlert } from "lucide-react";
import { type ComponentProps, type ReactNode, useId } from "react";
import { Link } from "wouter";
import { visible } from "../lib/format";

export type Tone = "good" | "warn" | "bad" | "neutral";

export function Logo(): ReactNode {
  return (
    <span className="logo">
      <img src="console/icon.svg" alt="" width={26} height={26} /> Malachi
    </span>
  );
}

export function Page(props: {
  title: string;
  parent?: [label: string, href: string];
  actions?: ReactNode;
  children: ReactNode;
}): ReactNode {
  return (
    <>
      <title>{`${visible(props.title)} · Malachi`}</title>
      <div className="page-head">
        <div>
          {props.parent && <Link href={props.parent[1]}>{props.parent[0]}</Link>}
          <h1>{visible(props.title)}</h1>
        </div>
        <div className="row">{props.actions}</div>
      </div>
      {props.children}
    </>
  );
}

export function Card(props: { title?: string; actions?: ReactNode; children: ReactNode }): ReactNode {
  return (
    <section className="card" aria-label={props.title}>
      {props.title && (
        <div className="card-head">
          <h2>{props.title}</h2>
          <div className="row">{props.actions}</div>
        </div>
      )}
      {props.children}
    </section>
  );
}

export function Badge({ tone = "neutral", children }: { tone?: Tone; children: ReactNode }): ReactNode {
  return <span className={`badge ${tone}`}>{children}</span>;
}

export function Notice({ tone = "neutral", children }: { tone?: Tone; children: ReactNode }): ReactNode {
  return (
    <div className={`notice ${tone}`} role={tone === "bad" ? "alert" : "status"}>
      {tone === "bad" ? <CircleAlert /> : tone === "warn" ? <TriangleAlert /> : <Info />}
      <div>{children}</div>
    </div>
  );
}

export function Empty({ title, children }: { title: string; children?: ReactNode }): ReactNode {
  return (
    <div className="empty">
      <strong>{title}</strong>
      {children}
    </div>
  );
}

/** Shows a value that may be missing. A missing value is never shown as 0. */
export function Known<T>(props: {
  value: T | undefined;
  format: (value: T) => ReactNode;
  loading?: boolean;
}): ReactNode {
  if (props.value !== undefined) return props.format(props.value);
  return <span className="unknown">{props.loading ? "…" : "unknown"}</span>;
}

/** A row of figures. Its children are `Stat` elements. */
export function Stats({ children }: { children: ReactNode }): ReactNode {
  return <dl className="stats">{children}</dl>;
}

export function Stat({ label, note, children }: { label: string; note?: ReactNode; children: ReactNode }): ReactNode {
  return (
    <div>
      <dt>{label}</dt>
      <dd>{children}</dd>
      {note && <dd className="note">{note}</dd>}
    </div>
  );
}

/** Lists names and values, and leaves out rows without a value. */
export function Facts({ rows }: { rows: [string, ReactNode][] }): ReactNode {
  return (
    <dl className="facts">
      {rows.map(([name, value], i) =>
        value === undefined || value === false ? null : (
          <div key={i}>
            <dt>{name}</dt>
            <dd>{value}</dd>
          </div>
        ),
      )}
    </dl>
  );
}

type Control = { id: string; "aria-describedby": string | undefined };

/** Labels the control that `children` renders with the given attributes. */
export function Field(props: {
  label: string;
  hint?: ReactNode;
  children: (control: Control) => ReactNode;
}): ReactNode {
  const id = useId();
  return (
    <div className="field">
      <label htmlFor={id}>{props.label}</label>
      {props.children({ id, "aria-describedby": props.hint ? `${id}-hint` : undefined })}
      {props.hint && <small id={`${id}-hint`}>{props.hint}</small>}
    </div>
  );
}

export function TextField({
  label,
  hint,
  ...input
}: { label: string; hint?: ReactNode } & ComponentProps<"input">): ReactNode {
  return (
    <Field label={label} hint={hint}>
      {(control) => <input autoComplete="off" autoCapitalize="off" spellCheck={false} {...control} {...input} />}
    </Field>
  );
}

export function Checkbox({ label, ...input }: { label: string } & ComponentProps<"input">): ReactNode {
  return (
    <label className="check">
      <input type="checkbox" {...input} /> {label}
    </label>
  );
}

export function Choice<T extends string>(props: {
  label: string;
  options: readonly T[];
  value: T | undefined;
  onChange: (value: T) => void;
}): ReactNode {
  return (
    <div className="choice" role="group" aria-label={props.label}>
      {props.options.map((option) => (
        <button key={option} type="button" aria-pressed={option === props.value} onClick={() => props.onChange(option)}>
          {option}
        </button>
      ))}
    </div>
  );
}

export function Code({ children }: { children: ReactNode }): ReactNode {
  return <pre tabIndex={0}>{children}</pre>;
}
