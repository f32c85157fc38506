// Sign-in with the authorization code flow and PKCE.
import type { OidcSettings } from "@malachilog/client/v1/access_pb";
import * as oauth from "oauth4webapi";
import type { Tokens } from "./session";

interface Pending {
  state: string;
  verifier: string;
  /** The view to return to. */
  hash: string;
}

const pendingKey = "malachi.oidc";
const redirectUri = location.origin + location.pathname;

async function discover(
  settings: OidcSettings,
): Promise<[oauth.AuthorizationServer, oauth.Client, oauth.TokenEndpointRequestOptions]> {
  const issuer = new URL(settings.issuer);
  const options = {
    // eslint-disable-next-line @typescript-eslint/no-deprecated -- brokers accept http only on loopback
    [oauth.allowInsecureRequests]: issuer.protocol === "http:",
    signal: () => AbortSignal.timeout(10_000),
  };
  const response = await oauth.discoveryRequest(issuer, options).catch(() => {
    throw new Error(`${settings.issuer} does not respond, or does not allow requests from ${location.origin}`);
  });
  return [await oauth.processDiscoveryResponse(issuer, response), { client_id: settings.clientId }, options];
}

function authenticateClient(settings: OidcSettings): oauth.ClientAuth {
  return settings.clientSecret ? oauth.ClientSecretPost(settings.clientSecret) : oauth.None();
}

/** Leaves the page for the issuer's. */
export async function startSignIn(settings: OidcSettings): Promise<void> {
  if (!isSecureContext) throw new Error("signing in with OIDC needs HTTPS");
  const [server] = await discover(settings);
  const url = new URL(server.authorization_endpoint ?? "");
  if (!["https:", "http:"].includes(url.protocol)) throw new Error("the issuer has an invalid authorization endpoint");
  const pending = {
    state: oauth.generateRandomState(),
    verifier: oauth.generateRandomCodeVerifier(),
    hash: location.hash,
  };
  const params = {
    client_id: settings.clientId,
    redirect_uri: redirectUri,
    response_type: "code",
    scope: settings.scopes.join(" "),
    state: pending.state,
    code_challenge: await oauth.calculatePKCECodeChallenge(pending.verifier),
    code_challenge_method: "S256",
    // Some issuers select the API by this parameter, and the others ignore it.
    ...(settings.audience !== settings.clientId && {
      audience: settings.audience,
    }),
    ...(settings.prompt && { prompt: settings.prompt }),
  };
  for (const [name, value] of Object.entries(params)) url.searchParams.set(name, value);
  sessionStorage.setItem(pendingKey, JSON.stringify(pending));
  location.assign(url);
}

/** Completes a sign-in if the issuer has just redirected here. */
export async function finishSignIn(settings: OidcSettings): Promise<Tokens | undefined> {
  const params = new URLSearchParams(location.search);
  const pending = JSON.parse(sessionStorage.getItem(pendingKey) ?? "null") as Pending | null;
  if (!pending || !params.has("state")) return undefined;
  sessionStorage.removeItem(pendingKey);
  history.replaceState(null, "", redirectUri + pending.hash); // the code must not stay in the history
  const [server, client, options] = await discover(settings);
  const answer = oauth.validateAuthResponse(server, client, params, pending.state);
  const response = await oauth.authorizationCodeGrantRequest(
    server,
    client,
    authenticateClient(settings),
    answer,
    redirectUri,
    pending.verifier,
    options,
  );
  return toSession(settings, await oauth.processAuthorizationCodeResponse(server, client, response));
}

export async function refreshSession(settings: OidcSettings, refreshToken: string): Promise<Tokens> {
  const [server, client, options] = await discover(settings);
  const response = await oauth.refreshTokenGrantRequest(
    server,
    client,
    authenticateClient(settings),
    refreshToken,
    options,
  );
  const tokens = await oauth.processRefreshTokenResponse(server, client, response);
  return toSession(settings, { refresh_token: refreshToken, ...tokens });
}

/** Does nothing if the issuer cannot revoke tokens. */
export async function revokeRefreshToken(settings: OidcSettings, refreshToken: string): Promise<void> {
  const [server, client, options] = await discover(settings);
  if (!server.revocation_endpoint) return;
  const response = await oauth.revocationRequest(server, client, authenticateClient(settings), refreshToken, {
    ...options,
    additionalParameters: { token_type_hint: "refresh_token" },
  });
  await oauth.processRevocationResponse(response);
}

/** Whether the issuer has rejected a request for tokens, so that a retry is of no use. */
export function isRefusal(error: unknown): boolean {
  return (
    error instanceof oauth.WWWAuthenticateChallengeError ||
    (error instanceof oauth.ResponseBodyError && [400, 401, 403].includes(error.status))
  );
}

/** Uses the access token if it is a JWT for the cluster, and otherwise the ID token. */
function toSession(settings: OidcSettings, tokens: oauth.TokenEndpointResponse): Tokens {
  const token = [tokens.access_token, tokens.id_token].find((t) => t && readAudiences(t).includes(settings.audience));
  if (!token) throw new Error(`the issuer gave no token for the audience ${settings.audience}: check oidc_audience`);
  return { token, refreshToken: tokens.refresh_token };
}

function readAudiences(jwt: string): unknown[] {
  try {
    const payload = atob((jwt.split(".")[1] ?? "").replaceAll("-", "+").replaceAll("_", "/"));
    return [(JSON.parse(payload) as { aud?: unknown }).aud].flat();
  } catch {
    return []; // an opaque token
  }
}
