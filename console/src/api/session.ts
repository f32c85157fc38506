// The credential of this tab. It is a token, never a key, and is not a cookie, so no other site can
// use it. Signing in or out reloads the page, which discards all data of the previous user.

export interface Tokens {
  token: string;
  /** Set after an OIDC sign-in, if the issuer gave a refresh token. */
  refreshToken?: string | undefined;
}

export interface Session extends Tokens {
  /** Outlasts renewals, and is shared by the duplicates of a tab. */
  id: number;
}

const [sessionKey, noticeKey] = ["malachi.session", "malachi.notice"];

export function loadSession(): Session | undefined {
  return (JSON.parse(sessionStorage.getItem(sessionKey) ?? "null") as Session | null) ?? undefined;
}

export function saveSession(session: Session): void {
  sessionStorage.setItem(sessionKey, JSON.stringify(session));
}

export function signIn(tokens: Tokens): void {
  saveSession({ ...tokens, id: Math.random() });
  location.reload();
}

/** Leaves the tokens valid. `signOut` ends them first. */
export function forgetSession(reason = ""): void {
  sessionStorage.removeItem(sessionKey);
  sessionStorage.setItem(noticeKey, reason);
  location.reload();
}

/** Why the previous session ended, or "". */
export const signOutReason = sessionStorage.getItem(noticeKey) ?? "";
sessionStorage.removeItem(noticeKey);
