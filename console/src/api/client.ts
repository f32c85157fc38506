import { AccessService, AdminService, Client, type Credential, FetchService, GroupService } from "@malachilog/client";
import { refreshSession } from "./oidc";
import { loadSession, saveSession } from "./session";

export const serverUrl = new URL(".", location.href).href.replace(/\/$/, "");

export function createClient(credential: Credential | undefined, retryTimeoutMs = 3000): Client {
  // The sign-in page warns about plain HTTP.
  return new Client({ servers: [serverUrl], credential, allowInsecureCredential: true, retryTimeoutMs });
}

let renewal: Promise<void> | undefined;

/** Returns a function that the SDK calls once, and again after each rejection of its result. */
function sessionCredential(): Credential | undefined {
  if (!loadSession()) return undefined;
  let rejected: string | undefined;
  return async () => {
    const session = loadSession();
    if (session?.refreshToken && session.token === rejected) {
      // Clients share a renewal, because an issuer may accept each refresh token only once.
      renewal ??= renew(session.refreshToken).finally(() => (renewal = undefined));
      await renewal;
    }
    return (rejected = loadSession()?.token ?? "");
  };
}

async function renew(refreshToken: string): Promise<void> {
  const { oidc } = await createClient(undefined).service(AccessService).whoAmI({});
  if (oidc) saveSession(await refreshSession(oidc, refreshToken));
}

/** Gives up after a few seconds, so that the page can show the failure. */
export const client = createClient(sessionCredential());
/** Retries until it is aborted, for the live tail. */
export const patientClient = createClient(sessionCredential(), Infinity);

export const access = client.service(AccessService);
export const admin = client.service(AdminService);
export const fetcher = client.service(FetchService);
export const groups = client.service(GroupService);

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
