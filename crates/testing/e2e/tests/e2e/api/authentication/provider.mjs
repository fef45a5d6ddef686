// An OpenID provider on the oidc-provider package, with new keys at each start. Any login name is an account, and there is a
// client for each signing algorithm.
//   node provider.mjs PACKAGE_DIRECTORY CERTIFICATE KEY PORT
import { generateKeyPairSync } from 'node:crypto';
import { readFileSync } from 'node:fs';
import { createServer } from 'node:https';
import { createRequire } from 'node:module';
import { resolve } from 'node:path';

const [directory, certificate, key, port] = process.argv.slice(2);
const { Provider } = await import(createRequire(resolve(directory, 'package.json')).resolve('oidc-provider'));

const algorithms = ['RS256', 'RS384', 'RS512', 'PS256', 'PS384', 'PS512', 'ES256', 'ES384'];
const generate = (type, options) => generateKeyPairSync(type, options).privateKey.export({ format: 'jwk' });
const keys = [
  generate('rsa', { modulusLength: 2048 }),
  generate('ec', { namedCurve: 'P-256' }),
  generate('ec', { namedCurve: 'P-384' }),
];

const provider = new Provider(`https://127.0.0.1:${port}`, {
  jwks: { keys },
  enabledJWA: { idTokenSigningAlgValues: algorithms },
  clients: [...algorithms, 'other'].map((name) => ({
    client_id: name,
    client_secret: 'secret',
    token_endpoint_auth_method: 'client_secret_post',
    redirect_uris: ['https://127.0.0.1:1/callback'],
    id_token_signed_response_alg: name === 'other' ? 'RS256' : name,
  })),
  claims: { openid: ['sub', 'email', 'email_verified', 'groups'] },
  conformIdTokenClaims: false,
  findAccount: (_, name) => ({
    accountId: name,
    claims: () => ({
      sub: name,
      email: `${name}@example.com`,
      email_verified: name !== 'unverified',
      groups: name === 'root' ? ['system:masters'] : ['dev', 'ops'],
    }),
  }),
});

createServer({ cert: readFileSync(certificate), key: readFileSync(key) }, provider.callback()).listen(Number(port), '127.0.0.1');
