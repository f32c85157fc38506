// Ends the session of this tab wherever it can be used: at the brokers, at an OIDC issuer, and in
// the duplicates of this tab.
import { AccessService, Code } from "@malachilog/client";
import { createClient } from "./client";
import { revokeRefreshToken } from "./oidc";
import { describeError, hasCode } from "./queries";
import { forgetSession, loadSession, type Session } from "./session";

/** A duplicate of this tab may have renewed its tokens, and only it can end those. */
const signOuts = new BroadcastChannel("malachi.signout");
signOuts.onmessage = ({ data }) => {
  const session = loadSession();
  if (session && session.id === data) void endSession(session);
};

export async function signOut(): Promise<void> {
  const session = loadSession();
  if (session) {
    signOuts.postMessage(session.id);
    await endSession(session);
  } else {
    forgetSession();
  }
}

/** The tab forgets the session even after a failure, because its user may have left. */
async function endSession({ token, refreshToken }: Session): Promise<void> {
  const results = await Promise.allSettled([endAtBrokers(token), refreshToken && endAtIssuer(refreshToken)]);
  const failures = results.filter((r) => r.status === "rejected").map((r) => describeError(r.reason));
  const warning = "This tab is signed out, but a copy of its token may work until it expires";
  forgetSession(failures.length > 0 ? `${warning}: ${failures.join("; ")}` : "");
}

async function endAtBrokers(token: string): Promise<void> {
  try {
    const { unconfirmedBrokers } = await createClient(token).service(AccessService).signOut({}, { timeoutMs: 15_000 });
    if (unconfirmedBrokers.length > 0) {
      throw new Error(`these brokers accept it until they reconnect: ${unconfirmedBrokers.join(", ")}`);
    }
  } catch (error) {
    if (!hasCode(error, Code.Unauthenticated)) throw error; // otherwise it has already ended
  }
}

async function endAtIssuer(refreshToken: string): Promise<void> {
  const { oidc } = await createClient(undefined).service(AccessService).whoAmI({});
  if (oidc) await revokeRefreshToken(oidc, refreshToken);
}
