// An OpenID Connect provider for tests/harness/oidc.py: node provider.js DIRECTORY. Any password logs a known user in.
import { appendFileSync, readFileSync } from "node:fs";
import { createServer } from "node:https";
import Provider from "oidc-provider";

const directory = process.argv[2];
const state = () => JSON.parse(readFileSync(`${directory}/state.json`));
const { issuer, keys, redirect_uris, secret, tls } = state();
const claims = (sub) => ({ email: `${sub}@example.org`, email_verified: true, groups: state().users[sub] });
const lifetime = () => state().lifetime;

const provider = new Provider(issuer, {
  clients: [
    { client_id: "web", client_secret: secret, redirect_uris, grant_types: ["authorization_code", "refresh_token"] },
    {
      client_id: "cli",
      token_endpoint_auth_method: "none",
      redirect_uris,
      grant_types: ["urn:ietf:params:oauth:grant-type:device_code", "authorization_code", "refresh_token"],
    },
  ],
  jwks: { keys },
  cookies: { keys: [secret] },
  claims: { email: ["email", "email_verified"], profile: ["name"], groups: ["groups"] },
  findAccount: (_, sub) => state().users[sub] && { accountId: sub, claims: () => ({ sub, ...claims(sub) }) },
  extraTokenClaims: (_, token) => claims(token.accountId),
  issueRefreshToken: () => true,
  rotateRefreshToken: (context) => context.oidc.client.clientId === "web",
  // The web client's access token is only for the userinfo endpoint, and must outlast that request on a slow machine.
  ttl: {
    IdToken: lifetime,
    AccessToken: (_, token) => (token.clientId === "web" ? 3600 : lifetime()),
    AuthorizationCode: 600,
  },
  features: {
    deviceFlow: { enabled: true },
    resourceIndicators: {
      defaultResource: (_, client) => (client.clientId === "cli" ? "urn:lxd-node" : undefined),
      useGrantedResource: () => true,
      getResourceServerInfo: () => ({ scope: "email", audience: "lxd-node", accessTokenFormat: "jwt" }),
    },
  },
});
provider.use(async (context, next) => {
  if (state().is_down) return context.req.socket.destroy();
  await next();
  // Clients also use the polling interval as the timeout of each poll, and fail at once without one.
  if (context.body?.device_code) context.body.interval = 5;
  // The pages would load a font from the internet.
  if (typeof context.body === "string") context.body = context.body.replace(/@import url\(.*?\);/g, "");
});
provider.on("grant.success", ({ oidc }) =>
  appendFileSync(`${directory}/grants`, `${oidc.account.accountId} ${oidc.params.grant_type}\n`),
);
const { port, hostname } = new URL(issuer);
createServer(tls, provider.callback()).listen(port, hostname);
