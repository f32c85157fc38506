import { timestampMs } from "@bufbuild/protobuf/wkt";
import {
  type Transaction,
  Transaction_Outcome as Outcome,
  Transaction_State as State,
} from "@malachilog/client/v1/transaction_pb";
import { useQuery } from "@tanstack/react-query";
import { type ReactNode, useState } from "react";
import { Link } from "wouter";
import { useCaller } from "../api/caller";
import { listAll, slow, transactions } from "../api/client";
import { formatAge, formatBytes, plural, visible, visibleName } from "../lib/format";
import { setParams, useParam } from "../lib/location";
import { groupPath } from "../lib/paths";
import { ActionForm, DialogButton } from "../ui/Dialog";
import { Badge, Card, Checkbox, Empty, Known, Notice, Page } from "../ui/elements";
import { Loaded } from "../ui/Loaded";
import { type Column, SearchBox, Table } from "../ui/Table";

type Row = Transaction & { ageMs: number | undefined };

/** The age of an idle ID is that of its last change. */
function addAge(t: Transaction): Row {
  const since = t.state === State.IDLE ? t.changeTime : t.beginTime;
  return { ...t, ageMs: since && Date.now() - timestampMs(since) };
}

const outcomes: Partial<Record<Outcome, string>> = {
  [Outcome.COMMITTED]: "committed",
  [Outcome.ABORTED]: "aborted",
  [Outcome.TIMED_OUT]: "timed out",
  [Outcome.GIVEN_UP]: "given up",
};

function describeState({ state, cause, lastOutcome }: Transaction): ReactNode {
  if (state === State.OPEN) return <Badge>open</Badge>;
  if (state === State.COMMITTING) return <Badge tone={cause ? "bad" : "good"}>committing</Badge>;
  const outcome = outcomes[lastOutcome];
  return <span className="muted">idle{outcome && `, last ${outcome}`}</span>;
}

function listLinks(names: string[], pathOf: (name: string) => string): ReactNode {
  return names.map((name) => (
    <div key={name} className="name">
      <Link className="quiet" href={pathOf(name)}>
        {visibleName(name)}
      </Link>
    </div>
  ));
}

function pathOfGroup(name: string): string {
  const slash = name.indexOf("/"); // a group's name can have more
  return groupPath(name.slice(0, slash), name.slice(slash + 1));
}

const columns: Column<Row>[] = [
  {
    header: "ID",
    sort: (t) => t.id,
    cell: (t) => (
      <div className="name">
        {visibleName(t.id)} {t.kafka && <Badge>Kafka</Badge>}
      </div>
    ),
  },
  { header: "State", sort: (t) => t.state, cell: describeState },
  { header: "Age", numeric: true, sort: (t) => t.ageMs, cell: (t) => <Known value={t.ageMs} format={formatAge} /> },
  { header: "Staged", numeric: true, sort: (t) => t.stagedBytes, cell: (t) => formatBytes(t.stagedBytes) },
  { header: "Topics", cell: (t) => listLinks(t.topics, (name) => `/topics/${name}`) },
  { header: "Groups", cell: (t) => listLinks(t.groups, pathOfGroup) },
  { header: "Cause", cell: (t) => <div className="name">{visible(t.cause)}</div> },
  { header: "Actions", cell: (t) => <Action transaction={t} /> },
];

export function Transactions(): ReactNode {
  const all = useParam("idle") !== "";
  const search = useParam("q").trim().toLowerCase();
  const query = useQuery({
    queryKey: ["transactions", all],
    queryFn: ({ signal }) =>
      listAll(
        (page) => transactions.listTransactions({ all, page }, { signal }),
        (r) => r.transactions.map(addAge),
      ),
    refetchInterval: ({ state }) => Math.max(5000, state.data?.length ?? 0), // idle IDs can be many
  });
  const showIdle = (
    <Checkbox label="Show idle IDs" checked={all} onChange={() => setParams({ idle: all ? "" : "1" })} />
  );
  return (
    <Page title="Transactions" actions={showIdle}>
      <Card>
        <Loaded query={query}>
          {(rows) =>
            rows.length === 0 ? (
              <Empty title={all ? "No transactional IDs" : "No transactions in progress"}>
                <p>A transaction of a native or Kafka producer appears here while it is open or committing.</p>
              </Empty>
            ) : (
              <>
                <div className="card-head">
                  <SearchBox param="q" label="Search IDs, topics and groups" table="transactions" />
                  <span className="muted">{plural(rows.length, all ? "ID" : "transaction")}</span>
                </div>
                <Table
                  name="transactions"
                  columns={columns}
                  rowId={(t) => t.id}
                  empty={<Empty title="No transaction matches" />}
                  rows={rows.filter((t) =>
                    [t.id, ...t.topics, ...t.groups].some((name) => name.toLowerCase().includes(search)),
                  )}
                />
              </>
            )
          }
        </Loaded>
      </Card>
    </Page>
  );
}

function Action({ transaction }: { transaction: Transaction }): ReactNode {
  const caller = useCaller();
  const isOpen = transaction.state === State.OPEN;
  const allowed = isOpen
    ? caller.can("OPERATE_CLUSTER")
    : transaction.state === State.COMMITTING && caller.can("ADMINISTER_CLUSTER");
  return (
    allowed && (
      <DialogButton label={isOpen ? "Abort" : "Give up"} title="End a transaction" kind="link">
        <EndTransaction transaction={transaction} />
      </DialogButton>
    )
  );
}

function EndTransaction({ transaction }: { transaction: Transaction }): ReactNode {
  // As the form was opened, so that it cannot hit a later transaction, or turn into the other action.
  const [{ id, serial, state }] = useState(transaction);
  const aborts = state === State.OPEN;
  const end = aborts ? transactions.abortTransaction : transactions.giveUpTransaction;
  return (
    <ActionForm
      submit={aborts ? "Abort transaction" : "Give up transaction"}
      confirm={visibleName(id)}
      action={async () => {
        await end({ id, serial }, slow);
      }}
    >
      {aborts ? (
        <p>This discards the transaction's records and positions, and fences its producer.</p>
      ) : (
        <Notice tone="warn">
          This transaction is committed. Giving it up permanently loses the records that are not published yet, and
          fences its producer. The published records stay, and its positions may not be committed. If you can remove the
          cause instead, the transaction completes automatically.
        </Notice>
      )}
    </ActionForm>
  );
}
