// Uses `skiff console` in Chromium. console.rs creates the cluster, and sets SKIFF, SKIFF_CLUSTERS and KUBECONFIG.
import assert from 'node:assert/strict';
import { execFileSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import { readFileSync, writeFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { after, afterEach } from 'node:test';

const require = createRequire(`${process.cwd()}/out/browser/`);
export const { SKIFF, KUBECONFIG } = process.env;
export const FORECAST = '**/data/forecast';
export const GOOD_IMAGE = 'skiff.local/busybox:1.35';

export const shell = (line, input) =>
  execFileSync('sh', ['-c', `PATH="$PWD/out/bin:$PATH"; ${line}`], { encoding: 'utf8', input }).trim();
export const kubectl = (line, input) => shell(`kubectl -n shop ${line}`, input);
export const field = (object, path) => kubectl(`get ${object} -o 'jsonpath={${path}}'`);
export const image = (workload) => field(workload, '.spec.template.spec.containers[0].image');

const browser = await require('playwright-core').chromium.launch({
  executablePath: '/usr/bin/chromium',
  args: ['--no-proxy-server', '--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1'],
});
const consoles = [];
const faults = [];
afterEach(() => assert.deepEqual(faults.splice(0), []));
const stopConsoles = () => consoles.forEach((child) => child.kill());
// Hooks do not run if the set-up fails.
process.on('exit', stopConsoles);
after(async () => {
  stopConsoles();
  await browser.close();
});

export async function startConsole(flags, env = {}) {
  const child = spawn(SKIFF, ['console', ...flags], { env: { ...process.env, ...env }, stdio: ['ignore', 'pipe', 'inherit'] });
  consoles.push(child);
  const [output] = await once(child.stdout, 'data', { signal: AbortSignal.timeout(60_000) });
  return new URL(/http:\S+/.exec(output)[0]);
}

export async function openPage(link, start = link.href) {
  const page = await browser.newPage({ baseURL: link.origin, reducedMotion: 'reduce' });
  page.setDefaultTimeout(60_000);
  page.on('pageerror', (error) => faults.push(error.message));
  page.on('console', (message) => message.text().includes('Content Security Policy') && faults.push(message.text()));
  // Forecasts take seconds of CPU, so only their own scenarios allow them. The others confirm after a failed one.
  await page.route(FORECAST, (route) => route.abort());
  await page.goto(start);
  await see(page, 'h1');
  return page;
}

export async function see(page, selector, hasText) {
  try {
    await page.locator(selector, { hasText }).filter({ visible: true }).first().waitFor();
  } catch (cause) {
    throw new Error(`no ${selector} with ${hasText} in:\n${await page.innerText('body')}`, { cause });
  }
}

export async function visit(page, path) {
  await page.goto(path);
  await see(page, 'main[aria-busy=false]');
}

export async function assertAccessible(page) {
  if (!(await page.evaluate('"axe" in window'))) await page.evaluate(readFileSync(require.resolve('axe-core/axe.min.js'), 'utf8'));
  const violations = await page.evaluate('axe.run({resultTypes: ["violations"]}).then((result) => result.violations)');
  assert.deepEqual(violations.map(({ id, nodes }) => `${page.url()}: ${id}: ${nodes[0].html} ${nodes[0].failureSummary}`), []);
}

/** Opens a console of the administrator. */
export async function openConsole() {
  const link = await startConsole(['--no-browser']);
  const page = await openPage(link);
  const press = (name, within = '#actions') => page.locator(within).getByRole('button', { name, exact: true }).first().click();

  /** Confirms the open dialog, once kubectl has accepted the command that it shows. */
  async function confirm(expectedCommand, manifest) {
    await see(page, '#dialog .command code', expectedCommand);
    const command = await page.getAttribute('#dialog [data-copy]', 'data-copy');
    for (const line of command.split('\n')) {
      assert.match(line, /--context=/);
      if (/^kubectl (?!debug|exec|port-forward)/.test(line)) shell(`${line} --dry-run=server`, manifest);
    }
    await page.click('#dialog [value=Confirm]');
    await page.locator('#dialog').waitFor({ state: 'hidden' });
  }
  return { link, page, press, confirm };
}

/** Opens a console of a ServiceAccount in `shop`, and returns its page. */
export async function openConsoleAs(account) {
  const config = JSON.parse(kubectl('config view --raw --minify -o json'));
  config.users[0].user = { token: kubectl(`create token ${account}`) };
  config.contexts[0].context.namespace = 'shop';
  writeFileSync(`${KUBECONFIG}.${account}`, JSON.stringify(config), { mode: 0o600 });
  return openPage(await startConsole(['--no-browser', '--kubeconfig', `${KUBECONFIG}.${account}`]));
}
