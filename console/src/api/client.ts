import {
  AccessService,
  AdminService,
  Client,
  Code,
  CompactionService,
  type Credential,
  FetchService,
  GroupService,
  MalachiError,
  MirrorService,
  SchemaService,
  TransactionService,
} from "@malachilog/client";
import { isRefusal, refreshSession } from "./oidc";
import { loadSession, saveSession } from "./session";

export const serverUrl = new URL(".", location.href).href.replace(/\/$/, "");

export function createClient(credential: Credential | undefined, retryTimeoutMs = 3000): Client {
  // The sign-in page warns about plain HTTP.
  return new Client({ servers: [serverUrl], credential, allowInsecureCredential: true, retryTimeoutMs });
}

let renewal: Promise<void> | undefined;

/** The issuer or the broker did not respond. The session is kept, and the next call tries again. */
export class RenewalPostponed extends Error {}

/** Returns a function that the SDK calls once, and again after each rejection of its result. */
function sessionCredential(): Credential | undefined {
  if (!loadSession()) return undefined;
  let isFirst = true;
  return async () => {
    // A token that another client has obtained may have expired too, and the SDK asks only once.
    if (!isFirst) await renewOnce();
    isFirst = false;
    return loadSession()?.token ?? "";
  };
}

/** Callers share a renewal, because an issuer may accept each refresh token only once. */
function renewOnce(): Promise<void> {
  return (renewal ??= renew().finally(() => (renewal = undefined)));
}

async function renew(): Promise<void> {
  const refreshToken = loadSession()?.refreshToken;
  if (!refreshToken) return;
  try {
    const { oidc } = await createClient(undefined).service(AccessService).whoAmI({});
    const tokens = oidc && (await refreshSession(oidc, refreshToken));
    const session = loadSession();
    if (tokens && session) saveSession({ ...session, ...tokens }); // unless the user has signed out meanwhile
  } catch (cause) {
    // The SDK retries any other error.
    if (isRefusal(cause)) throw new MalachiError(Code.Unauthenticated, "the issuer has ended the session");
    throw new RenewalPostponed(`Your sign-in could not be renewed: ${(cause as Error).message}`, { cause });
  }
}

/** Calls a route of the broker that is not an RPC. It renews a rejected sign-in once. */
export async function fetchSignedIn(path: string, init: RequestInit): Promise<Response> {
  const send = (): Promise<Response> => {
    const [headers, session] = [new Headers(init.headers), loadSession()];
    if (session) headers.set("Authorization", `Bearer ${session.token}`);
    return fetch(serverUrl + path, { ...init, headers });
  };
  const response = await send();
  if (response.status !== 401 || !loadSession()?.refreshToken) return response;
  await renewOnce();
  return send();
}

/** Gives up after a few seconds, so that the page can show the failure. */
export const client = createClient(sessionCredential());
/** Retries until it is aborted, for the live tail. */
export const patientClient = createClient(sessionCredential(), Infinity);

export const access = client.service(AccessService);
export const admin = client.service(AdminService);
export const compaction = client.service(CompactionService);
export const fetcher = client.service(FetchService);
export const groups = client.service(GroupService);
export const mirrors = client.service(MirrorService);
export const schemas = client.service(SchemaService);
export const transactions = client.service(TransactionService);

/** Options for a change, which may take longer than a query. */
export const slow = { timeoutMs: 60_000 };

/** Collects all pages of a list. */
export async function listAll<Response extends { nextPageToken: string }, Item>(
  call: (page: { pageSize: number; pageToken: string }) => Promise<Response>,
  items: (response: Response) => Item[],
  pageSize = 1000,
): Promise<Item[]> {
  const all: Item[] = [];
  let pageToken = "";
  do {
    const response = await call({ pageSize, pageToken });
    all.push(...items(response));
    pageToken = response.nextPageToken;
  } while (pageToken);
  return all;
}
