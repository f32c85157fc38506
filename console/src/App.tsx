import { AccessMode } from "@malachilog/client/v1/access_pb";
import { useMutation, useQuery } from "@tanstack/react-query";
import {
  Activity,
  Braces,
  GitCommitHorizontal,
  KeyRound,
  Layers,
  LogOut,
  type LucideIcon,
  SlidersHorizontal,
  SunMoon,
  Users,
} from "lucide-react";
import { type ReactNode, useEffect, useRef } from "react";
import { Link, Redirect, Route, Switch, useLocation } from "wouter";
import { Access } from "./access/Access";
import { SignIn } from "./access/SignIn";
import { Caller, CallerContext, useCaller } from "./api/caller";
import { findPostponedRenewal, whoAmIQuery } from "./api/queries";
import { loadSession } from "./api/session";
import { signOut } from "./api/signout";
import { Group } from "./groups/Group";
import { Groups } from "./groups/Groups";
import { KafkaGroup } from "./groups/KafkaGroup";
import { visible } from "./lib/format";
import { useHashPath } from "./lib/location";
import { allTopics, nameOfPath } from "./lib/paths";
import { toggleTheme } from "./lib/theme";
import { Overview } from "./overview/Overview";
import { HealthLink } from "./overview/Verdict";
import { Policies } from "./policies/Policies";
import { Policy } from "./policies/Policy";
import { SchemaById } from "./schemas/Schema";
import { Subject } from "./schemas/Subject";
import { Subjects } from "./schemas/Subjects";
import { Topic } from "./topics/Topic";
import { Topics } from "./topics/Topics";
import { Transactions } from "./transactions/Transactions";
import { Empty, Logo, Notice, Page } from "./ui/elements";
import { Boundary, Loaded } from "./ui/Loaded";

export function App(): ReactNode {
  const me = useQuery(whoAmIQuery);
  if (!me.data) {
    return (
      <main className="centered">
        <h1>Malachi</h1>
        <Loaded query={me}>{() => null}</Loaded>
        {me.isError && loadSession() && <SignOutButton>Sign out</SignOutButton>}
      </main>
    );
  }
  const caller = new Caller(me.data);
  return <CallerContext value={caller}>{caller.mustSignIn ? <SignIn /> : <Shell error={me.error} />}</CallerContext>;
}

function SignOutButton(props: { className?: string; children: ReactNode }): ReactNode {
  const { mutate, isIdle } = useMutation({ mutationFn: signOut });
  return <button {...props} aria-label="Sign out" title="Sign out" disabled={!isIdle} onClick={() => mutate()} />;
}

function Shell({ error }: { error: Error | null }): ReactNode {
  const caller = useCaller();
  const [path] = useLocation();
  const main = useRef<HTMLElement>(null);
  const page = path.split("/").slice(0, 3).join("/");
  useEffect(() => {
    // Keyboard and screen reader users start at the new page. Tabs within a page keep the focus.
    main.current?.focus({ preventScroll: true });
    scrollTo(0, 0);
  }, [page]);
  const item = (to: string, label: string, Icon: LucideIcon): ReactNode => (
    <Link href={to} aria-current={path.split("/")[1] === to.slice(1) ? "page" : undefined}>
      <Icon /> {label}
    </Link>
  );
  return (
    <div className="shell">
      <header className="sidebar">
        <Logo />
        <div className="cluster">
          {caller.me.clusterName && <strong>{visible(caller.me.clusterName)}</strong>}
          {!caller.me.clusterName && <strong title="Set cluster_name to name this cluster">{location.host}</strong>}
          {caller.can("VIEW_CLUSTER") && <HealthLink />}
          <small>Times in {Intl.DateTimeFormat().resolvedOptions().timeZone}</small>
        </div>
        <nav aria-label="Main">
          {caller.can("VIEW_CLUSTER") && item("/", "Overview", Activity)}
          {item("/topics", "Topics", Layers)}
          {caller.can("SEE_GROUP") && item("/groups", "Consumer groups", Users)}
          {caller.can("SEE_SCHEMAS") && item("/schemas", "Schemas", Braces)}
          {caller.can("VIEW_CLUSTER") && item("/transactions", "Transactions", GitCommitHorizontal)}
          {caller.can("SEE_POLICIES") && item("/policies", "Policies", SlidersHorizontal)}
          {item("/access", "Access", KeyRound)}
        </nav>
        <div className="account">
          <span title={caller.name}>
            {caller.me.mode === AccessMode.OPEN && !caller.signedIn ? "Open cluster" : caller.name}
          </span>
          <button className="icon" aria-label="Switch between light and dark" title="Theme" onClick={toggleTheme}>
            <SunMoon />
          </button>
          {caller.signedIn && (
            <SignOutButton className="icon">
              <LogOut />
            </SignOutButton>
          )}
        </div>
      </header>
      <main ref={main} tabIndex={-1}>
        {error && (
          <Notice tone="bad">
            {findPostponedRenewal(error) ? "Your sign-in could not be renewed." : "This broker does not respond."} The
            console keeps retrying.
          </Notice>
        )}
        <Boundary key={path}>
          <Routes />
        </Boundary>
      </main>
    </div>
  );
}

function Routes(): ReactNode {
  const caller = useCaller();
  const [path] = useHashPath();
  return (
    <Switch>
      <Route path="/">{caller.can("VIEW_CLUSTER") ? <Overview /> : <Redirect to="/topics" replace />}</Route>
      <Route path="/topics" component={Topics} />
      <Route path="/topics/:name/:tab?">{({ name, tab }) => <Topic name={name} tab={tab} />}</Route>
      <Route path="/groups" component={Groups} />
      <Route path="/groups/:topic/:group">
        {({ topic }) =>
          topic === allTopics ? (
            <KafkaGroup group={nameOfPath(path)} />
          ) : (
            <Group topic={topic} group={nameOfPath(path)} />
          )
        }
      </Route>
      <Route path="/schemas" component={Subjects} />
      <Route path="/schemas/subjects/:subject">{() => <Subject name={nameOfPath(path)} />}</Route>
      <Route path="/schemas/ids/:id">{({ id }) => <SchemaById id={id} />}</Route>
      <Route path="/transactions" component={Transactions} />
      <Route path="/policies" component={Policies} />
      <Route path="/policies/:name">{({ name }) => <Policy name={name} />}</Route>
      <Route path="/access" component={Access} />
      <Route>
        <Page title="Not found">
          <Empty title="The console has no such page">
            <Link href="/">Go to the start page</Link>
          </Empty>
        </Page>
      </Route>
    </Switch>
  );
}
