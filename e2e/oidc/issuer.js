// An OpenID provider on loopback for the tests here and in console/. It prints its URL and runs
// until stdin closes. POST /control/ACTION changes its behavior; see `actions`.
import { generateKeyPairSync, randomUUID } from "node:crypto";
import { createServer } from "node:http";
import Provider from "oidc-provider";

/** @import { ClientMetadata, JWK, ResourceServer } from "oidc-provider" */

/** The groups of each person. @type {Record<string, string[]>} */
const groups = { ann: ["staff", "sre"] };

/**
 * The access tokens of each client. `web` gets opaque ones, so only its ID token is usable.
 * @type {Record<string, ResourceServer>}
 */
const tokens = {
  cli: { scope: "", audience: "malachi", accessTokenFormat: "jwt" },
  web: { scope: "", audience: "other", accessTokenFormat: "opaque" },
  console: { scope: "", audience: "malachi", accessTokenFormat: "jwt", accessTokenTTL: 8 },
  robot: { scope: "", audience: "malachi", accessTokenFormat: "jwt" },
  brief: { scope: "", audience: "malachi", accessTokenFormat: "jwt", accessTokenTTL: 1 },
  stranger: { scope: "", audience: "other", accessTokenFormat: "jwt" },
};

/**
 * @param {string} id
 * @returns {ClientMetadata}
 */
function describeClient(id) {
  const common = { client_id: id, response_types: [], redirect_uris: [] };
  /** @type {Partial<ClientMetadata>} */
  const withSecret = { token_endpoint_auth_method: "client_secret_post", client_secret: "not-a-secret" };
  if (id === "console") {
    return {
      client_id: id,
      grant_types: ["authorization_code", "refresh_token"],
      redirect_uris: [process.env.CONSOLE_URL ?? "http://127.0.0.1:4040/"],
      ...withSecret,
    };
  }
  if (id === "cli" || id === "web") {
    const grants = ["urn:ietf:params:oauth:grant-type:device_code", "refresh_token"];
    return { ...common, grant_types: grants, ...(id === "web" ? withSecret : { token_endpoint_auth_method: "none" }) };
  }
  return { ...common, grant_types: ["client_credentials"], client_secret: "not-a-secret" };
}

/** @returns {JWK} */
function generateKey() {
  const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
  return { ...privateKey.export({ format: "jwk" }), kid: randomUUID() };
}

/**
 * Creates a provider that publishes all keys and signs with the first.
 * @param {string} url
 * @param {JWK[]} keys
 * @returns {ReturnType<Provider["callback"]>}
 */
function createHandler(url, keys) {
  return new Provider(url, {
    jwks: { keys },
    cookies: { keys: ["not-a-secret"] },
    clients: Object.keys(tokens).map(describeClient),
    claims: { openid: ["sub"], profile: ["groups"], email: ["email"] },
    findAccount: (_, id) => ({ accountId: id, claims: () => ({ sub: id, groups: groups[id] }) }),
    extraTokenClaims: (_, token) => ({ groups: "accountId" in token ? groups[token.accountId] : ["robots"] }),
    // Like most issuers, and unlike this library by default, it does not require prompt=consent.
    issueRefreshToken: (_, client) => client.grantTypeAllowed("refresh_token"),
    clientBasedCORS: () => true, // by default, browsers cannot use a client with a secret
    features: {
      clientCredentials: { enabled: true },
      deviceFlow: { enabled: true },
      revocation: { enabled: true },
      resourceIndicators: {
        enabled: true,
        defaultResource: () => "urn:malachi",
        useGrantedResource: () => true,
        getResourceServerInfo: (_, _resource, client) => tokens[client.clientId],
      },
    },
  }).callback();
}

const server = createServer();
await new Promise((resolve) => server.listen(0, "127.0.0.1", () => resolve(undefined)));
const url = `http://127.0.0.1:${/** @type {import("node:net").AddressInfo} */ (server.address()).port}`;
let keys = [generateKey()];
let handler = createHandler(url, keys);
/** @type {"up" | "down" | "hang"} */
let state = "up";

/** @type {Record<string, () => void>} */
const actions = {
  up: () => (state = "up"),
  down: () => (state = "down"), // connections are reset
  hang: () => (state = "hang"), // requests get no response
  rotate: () => {
    keys = [generateKey(), ...keys];
    handler = createHandler(url, keys);
  },
};

server.on("request", (request, response) => {
  if (request.url?.startsWith("/control/")) {
    actions[request.url.slice("/control/".length)]();
    response.end();
  } else if (state === "up") {
    handler(request, response);
  } else if (state === "down") {
    request.socket.destroy();
  }
});
process.stdin.on("end", () => process.exit()).resume();
console.log(`issuer ${url}`);
