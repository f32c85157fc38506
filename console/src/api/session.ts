// The credential of this tab. It is a token, never a key, and is not a cookie, so no other site can
// use it. Signing in or out reloads the page, which discards all data of the previous user.

export interface Session {
  token: string;
  /** Set after an OIDC sign-in, if the issuer gave a refresh token. */
  refreshToken?: string | undefined;
}

const [sessionKey, noticeKey] = ["malachi.session", "malachi.notice"];

export function loadSession(): Session | undefined {
  return (JSON.parse(sessionStorage.getItem(sessionKey) ?? "null") as Session | null) ?? undefined;
}

export function saveSession(session: Session): void {
  sessionStorage.setItem(sessionKey, JSON.stringify(session));
}

export function signIn(session: Session): void {
  saveSession(session);
  location.reload();
}

export function signOut(reason = ""): void {
  sessionStorage.removeItem(sessionKey);
  sessionStorage.setItem(noticeKey, reason);
  location.reload();
}

/** Why the previous session ended, or "". */
export const signOutReason = sessionStorage.getItem(noticeKey) ?? "";
sessionStorage.removeItem(noticeKey);
