// The console's pages and actions, on three nodes.
/* global document, innerWidth */
import assert from 'node:assert/strict';
import { existsSync, mkdirSync, readFileSync, statSync, writeFileSync } from 'node:fs';
import http from 'node:http';
import { test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';

import {
  FORECAST, GOOD_IMAGE, KUBECONFIG, assertAccessible, field, image, kubectl, openConsole, openConsoleAs, openPage, see, shell, startConsole, visit,
} from './harness.mjs';

const WEB = '/resources/deployments.apps/shop/web';
const ORDERS = '/resources/pods/shop/orders-0';

kubectl(`apply -f ${import.meta.dirname}/shop.yaml`);
kubectl('wait --for=condition=Established crd/boats.example.com');
const { link, page, press, confirm } = await openConsole();

/** Handles the page's requests for forecasts until the end of a test. By default they reach the console. */
async function routeForecasts(context, handler = (route) => route.continue()) {
  await page.route(FORECAST, handler);
  context.after(() => page.unroute(FORECAST, handler));
}

async function readForecast() {
  await page.locator('#forecast [role=alert]').waitFor({ timeout: 240_000 });
  return page.innerText('#forecast');
}

function statusOf(server, path, headers, body) {
  return new Promise((resolve, reject) => {
    const request = http.request(server.origin + path, { method: body ? 'POST' : 'GET', headers }, (response) => {
      resolve(response.statusCode);
      response.destroy();
    });
    request.on('error', reject).end(body);
  });
}
const keyOf = (server) => ({ authorization: `Bearer ${server.hash.split('=')[1]}` });

// A node takes most of a minute to count as dead, so the other tests run meanwhile.
kubectl('wait --for=condition=Available deployment --all --timeout=120s');
const cartMap = await openPage(link);
await cartMap.goto('/resources/deployments.apps/shop/cart');
await see(cartMap, '.vertex.healthy', 'on node-3');
shell('"$SKIFF" cluster kill node-3');

test('a bad image is found, explained and reverted', async () => {
  await see(page, '#control-plane', /Scheduler\s*Healthy.*Store\s*Available.*API server\s*Valid for/);
  kubectl('set image deployment/web web=skiff.local/busybox:typo');
  await see(page, '.problem:has(.remedy .command):has(q)', /Deployment web.*busybox:typo.*--context=/s);
  await assertAccessible(page);
  await page.click('.problem h3 a:text("Deployment web")');
  await see(page, '.vertex.broken', 'ErrImageNeverPull');
  await see(page, '#map:has(path.broken[d])', /Ingress.*Service.*Deployment.*ReplicaSet.*Pod.*Node.*ConfigMap.*Secret/);
  await assertAccessible(page);
  await page.click('#sidebar a:text("Timeline")');
  await see(page, '.change', /updated Deployment web.*kubectl-set.*busybox:typo.*ErrImageNeverPull/);
  await assertAccessible(page);
  await press('Revert', '.change:has-text("busybox:typo")');
  await see(page, '#dialog ins', GOOD_IMAGE);
  await assertAccessible(page);
  assert.match(image('deployment/web'), /typo/);
  await confirm('kubectl patch deployments.apps/web');
  assert.equal(image('deployment/web'), GOOD_IMAGE);
  await page.goBack();
  await see(page, '.heading .healthy', '2/2 ready');
});

test('a workload is scaled, restarted and rolled back', async () => {
  await visit(page, WEB);
  await press('Scale');
  await page.fill('#dialog input', '1');
  await press('Review', '#dialog');
  await see(page, '#dialog del', '2');
  kubectl('scale deployment/web --replicas=3');
  await press('Scale', '#dialog');
  await see(page, '#dialog', 'changed in the meantime');
  assert.equal(field('deployment/web', '.spec.replicas'), '3');
  assert.match(await readForecast(), /^Cannot tell: /);
  await confirm('--replicas=1');
  assert.equal(field('deployment/web', '.spec.replicas'), '1');
  await press('Restart');
  await see(page, '#dialog .command', 'kubectl rollout restart');
  await press('Restart', '#dialog');
  await see(page, '#toast', 'Restart');
  assert.match(field('deployment/web', '.spec.template.metadata'), /restartedAt/);
  kubectl('rollout status deployment/web --timeout=60s');
  await press('Roll back');
  await press('Review', '#dialog');
  await confirm('kubectl rollout undo');
  assert.doesNotMatch(field('deployment/web', '.spec.template.metadata'), /restartedAt/);
});

test('markup in an annotation stays text, through an edit, a deletion and its revert', async () => {
  const note = field('configmap/settings', '.metadata.annotations.note');
  await visit(page, '/resources/configmaps/shop/settings');
  await see(page, 'dd', note);
  await press('Edit');
  const yaml = await page.inputValue('textarea');
  await page.fill('textarea', `${yaml}misspelled: 1\n`);
  assert.equal(await page.locator('.pce-line').count(), yaml.split('\n').length + 1);
  await see(page, '.token.key', 'misspelled');
  await page.keyboard.press('Tab');
  assert.equal(await page.inputValue('textarea'), `${yaml}misspelled: 1\n  `);
  assert.equal(await page.locator('#injected').count(), 0);
  await press('Review', '#dialog');
  await see(page, '#dialog [role=alert]', 'misspelled');
  await page.fill('textarea', yaml.replace('greeting: hello', "greeting: it's <b id=injected>"));
  await press('Review', '#dialog');
  await see(page, '#dialog ins', '<b id=injected>');
  assert.equal(await page.locator('#injected').count(), 0);
  await confirm('kubectl patch');
  await press('Delete');
  await confirm('kubectl delete');
  await see(page, '.empty', 'does not exist');
  await page.click('.tabs a:text("Timeline")');
  await press('Recreate', '#changes');
  await confirm('skiff history');
  assert.equal(field('configmap/settings', '.data.greeting'), "it's <b id=injected>");
  assert.equal(field('configmap/settings', '.metadata.annotations.note'), note);
});

test('a pod has plots, and a log that is followed and searched as text', async () => {
  await page.emulateMedia({ colorScheme: 'dark' });
  await visit(page, ORDERS);
  await see(page, '#usage:has(polyline)', /[KM]iB/);
  await see(page, '#details', /Owner\s*StatefulSet orders.*PodScheduled.*Started/);
  await assertAccessible(page);
  await page.click('.tabs a:text("Logs")');
  await see(page, '#log', '<img id=injected src=x>');
  assert.equal(await page.locator('#injected').count(), 0);
  await see(page, '#log', `order ${(await page.locator('#log div').count()) + 1}.`);
  await page.fill('#search', 'ORDER 1.');
  await see(page, '#log mark');
  assert.equal(await page.innerText('#log'), 'order 1.');
  await assertAccessible(page);
  await page.goto(`${ORDERS}?tab=logs&mode=previous`);
  await see(page, '#log', 'first run');
});

test('a deleted pod keeps its exit and its last lines, as text', async () => {
  kubectl(`run gone --image=${GOOD_IMAGE} --restart=Never --overrides='{"spec":{"nodeName":"node-1"}}' -- sh -c 'echo "<img id=injected src=x>"; exit 3'`);
  kubectl('wait --for=jsonpath={.status.phase}=Failed pod/gone --timeout=120s');
  kubectl('delete pod gone');
  await visit(page, '/resources/pods/shop/gone');
  await see(page, '#last-day', /deleted.*failed with code 3.*<img id=injected src=x>/);
  assert.equal(await page.locator('#injected').count(), 0);
  await assertAccessible(page);

  await visit(page, ORDERS);
  await page.click('.tabs a:text("Last day")');
  await page.locator('#last-day:has(polyline)', { hasText: 'Memory' }).waitFor({ timeout: 150_000 });
  await assertAccessible(page);
});

test("a custom kind is reached by keyboard, and has the server's columns", async () => {
  await visit(page, '/?ns=shop');
  await page.keyboard.type('gr');
  await see(page, 'h1', 'Resources');
  await page.keyboard.type('/boat');
  await see(page, '.kinds .card:only-child', 'Boats');
  await page.keyboard.press('ArrowDown');
  await page.keyboard.press('Enter');
  await see(page, '.empty', 'No Boats in shop');
  const boat = (name, oars) => JSON.stringify({ apiVersion: 'example.com/v1', kind: 'Boat', metadata: { name }, oars });
  kubectl('create -f -', boat('galley', 10) + boat('skiff', 2));
  await see(page, 'tbody', /galley10skiff2/);
  await page.click('th a:text("Oars")');
  await see(page, 'tbody', /skiff2galley10/);
  await assertAccessible(page);
  await page.fill('#search', 'gal');
  await see(page, 'tbody', /^galley10$/);
  await page.selectOption('#namespace', 'default');
  await see(page, '.empty', 'No Boats in default');
});

test('a Secret stays hidden until it is asked for', async () => {
  kubectl(`patch secret database -p '{"stringData": {"password": "correct-pony"}}'`);
  for (const tab of ['details', 'yaml', 'timeline']) {
    await visit(page, `/resources/secrets/shop/database?tab=${tab}`);
    await see(page, '#main', '(hidden)');
    assert.doesNotMatch(await page.content(), new RegExp(`correct-|${btoa('correc')}`));
  }
  await press('Reveal');
  await see(page, '#dialog', 'correct-pony');
});

test('the editor shows a Secret as text, and asks before it discards an edit', async (context) => {
  await routeForecasts(context);
  await visit(page, '/resources/secrets/shop/database');
  await press('Reveal and edit');
  const edited = (await page.inputValue('textarea')).replace('password: correct-pony', 'phrase: staple');
  await page.fill('textarea', edited);
  await page.click('#fields code:text-is("metadata")');
  await see(page, '#fields details details', 'finalizers');
  await assertAccessible(page);

  for (const leave of [() => page.keyboard.press('Escape'), () => page.keyboard.press('Escape'), () => press('Cancel', '#dialog')]) {
    await Promise.all([page.waitForEvent('dialog').then((question) => question.dismiss()), leave()]);
    assert.equal(await page.inputValue('textarea'), edited);
  }
  await press('Review', '#dialog');
  await see(page, '#dialog ins', 'staple');
  assert.equal(await readForecast(), 'Cannot tell: a forecast does not read the keys or values of Secrets');
  await press('Apply', '#dialog');
  await see(page, '#toast', 'keep them until');
  assert.deepEqual(JSON.parse(field('secret/database', '.data')), { phrase: btoa('staple') });
});

test('a shell takes keys, outlives its page, and is guarded', async () => {
  await visit(page, ORDERS);
  await press('Shell');
  await confirm('kubectl exec');
  await see(page, '#screen', '#');
  await page.keyboard.insertText('printf "\\033[1m<i id=injected>%s\\033[m\\n" $((6 * 7))x');
  for (const key of ['Backspace', 'Enter']) await page.keyboard.press(key);
  await see(page, '#screen .bold', /^<i id=injected>42$/);
  await see(page, '#screen div:has(.cursor)', '#');
  // The size travels on a stream of its own. `cat` then waits for Ctrl+C.
  await page.keyboard.insertText('until stty size | grep " 1..$" >/size; do sleep 1; done; cat /size -');
  await page.keyboard.press('Enter');
  await see(page, '#screen div', /^\d+ 1\d\d$/);
  await assertAccessible(page);

  const endpoint = await page.getAttribute('#terminal', 'data-source');
  assert.equal(await statusOf(link, endpoint, {}, '{"text": "x"}'), 401);
  assert.equal(await statusOf(link, endpoint, { ...keyOf(link), origin: 'null' }, '{"text": "x"}'), 403);
  assert.equal(await statusOf(link, endpoint, keyOf(link), '{"size": {"rows": 9999, "columns": 9999}}'), 400);

  await page.click('#sidebar a:text("Sessions")');
  await page.click('td a:text("Shell in orders")');
  await see(page, '#screen', 'cat /size');
  await page.keyboard.press('Control+c');
  await see(page, '#screen div:has(.cursor)', '#');
  await page.keyboard.type('exit 3\n');
  await see(page, '#outcome', /ended.*3/);
  await press('Stop', '.heading');
  await see(page, '.empty', 'No shells');
  assert.equal(await statusOf(link, endpoint, keyOf(link)), 404);
});

test('a pod without a shell is debugged, and its whole log is searched', async () => {
  const script = 'echo Needle; seq 3000; rm /bin/sh; echo removed; exec sleep 3600';
  const overrides = JSON.stringify({ spec: { nodeName: 'node-1', terminationGracePeriodSeconds: 1 } });
  kubectl(`run bare --image=${GOOD_IMAGE} --overrides='${overrides}' --command -- sh -c '${script}'`);
  kubectl('wait --for=condition=Ready pod/bare --timeout=60s');
  await visit(page, '/resources/pods/shop/bare?tab=logs');
  await see(page, '#log div', 'removed');
  await page.fill('#search', 'needle');
  await see(page, '#log-status', ' of the last ');
  await page.getByLabel('Whole log').click();
  await see(page, '#log-status', '1 line found in the whole log');
  await see(page, '#log mark', 'Needle');

  await press('Shell');
  await confirm('kubectl exec');
  await press('Debug', '#no-shell');
  await page.fill('[name=image]', GOOD_IMAGE);
  await assertAccessible(page);
  await press('Review', '#dialog');
  await confirm('kubectl debug');
  await see(page, '#screen', '#');
  await page.keyboard.type('ps\n');
  await see(page, '#screen', 'sleep 3600');

  await press('Stop', '.heading');
  await see(page, '.empty', 'No shells');
  kubectl('delete pod bare');
});

test("a workload's logs are shown together, and saved", async () => {
  kubectl('scale deployment/web --replicas=2');
  kubectl('rollout status deployment/web --timeout=60s');
  await visit(page, `${WEB}?tab=logs&json=on`);
  // The lines of earlier rollouts' pods would stay.
  await page.waitForFunction(() => document.getElementById('log').dataset.source.split('%2C').length === 2);
  await page.reload();
  await page.getByLabel('Timestamps').click();
  await see(page, '#log:has([style*="--ink"])', /^(\d{4}-\S+Z web-\S+\/web (listening|id=12345678901234567891 ?)){4}$/);
  const save = async (button) => {
    const [download] = await Promise.all([page.waitForEvent('download'), press(button, '#log-tools')]);
    return readFileSync(await download.path(), 'utf8');
  };
  assert.equal(new Set((await save('Save')).match(/web-\S+ listening\n/g)).size, 2);

  await visit(page, `${ORDERS}?tab=logs&mode=previous`);
  assert.equal(await save('Save all'), 'first run\n');
});

test("a Service's port is forwarded until it is stopped", async () => {
  await visit(page, '/resources/services/shop/web');
  await see(page, '#details', /Selected pods.*web-.*Target port.*80http/);
  await press('Forward a port');
  for (const [ports, text] of [['99999', 'from 1 to 65535'], [':81', 'no TCP port 81'], [':80', 'Every user']]) {
    await page.fill('#dialog input', ports);
    await press('Review', '#dialog');
    await see(page, '#dialog .notice', text);
  }
  await confirm('kubectl port-forward');

  const address = await page.getAttribute('td a[target]', 'href');
  const bodies = await Promise.all([1, 2, 3].map(async () => (await fetch(address)).text()));
  for (const body of bodies) assert.ok(body.trim() === shell('seq 100000'));
  await press('Stop', '#main');
  await see(page, '.empty', 'No shells');
  await assert.rejects(fetch(address));
});

test('CronJobs are created from YAML, run, and suspended and deleted together', async () => {
  // node-3 is dead, but may still count as ready.
  const spec = { nodeName: 'node-1', restartPolicy: 'Never', containers: [{ name: 'main', image: GOOD_IMAGE, command: ['echo', 'ran'] }] };
  const schedule = JSON.stringify({ schedule: '0 0 29 2 *', jobTemplate: { spec: { template: { spec } } } });
  const cronJob = (name) => `apiVersion: batch/v1\nkind: CronJob\nmetadata: {name: ${name}}\nspec: ${schedule}`;
  const manifest = ['one', 'two', 'kept'].map(cronJob).join('\n---\n');
  await visit(page, '/resources/cj?ns=shop');
  await press('Create', '.heading');
  await page.fill('textarea', `${manifest}\nmisspelled: 1`);
  await press('Review', '#dialog');
  await see(page, '#dialog [role=alert]', /CronJob kept.*misspelled/);
  await page.fill('textarea', manifest);
  await press('Review', '#dialog');
  await confirm('kubectl create', manifest);

  for (const [action, command, remaining] of [['Suspend', 'kubectl patch', 'false true true'], ['Delete', 'kubectl delete', 'false']]) {
    for (const name of ['one', 'two']) await page.getByLabel(`Select ${name}`).check();
    await press(action, '#selection');
    await confirm(command);
    assert.equal(field('cronjobs', '.items[*].spec.suspend'), remaining);
  }

  await visit(page, '/resources/cronjobs.batch/shop/kept?tab=logs');
  await press('Run now');
  await confirm('kubectl create job');
  await see(page, '#log', 'ran');
});

test('objects of any kind are found, with details and usage', async () => {
  await visit(page, '/resources/pods?ns=shop&sort=Memory');
  await see(page, 'tr', /orders-0.*[KM]iB/);
  await page.keyboard.press(':');
  await see(page, '#main:has(.kinds) #search:focus');
  await page.keyboard.type('svc');
  await see(page, '.kinds', /^coreServices svc$/);
  await page.fill('#search', 'viewer');
  await see(page, '#found', /ServiceAccount shop.viewer.*RoleBinding shop.viewer/);
  await page.fill('#search', 'ing web');
  await page.click('#found li:only-child a:text("Ingress shop/web")');
  await see(page, 'tr', /shop.example.*Service web80/);
  await visit(page, `${WEB}?tab=details`);
  await see(page, '#details', /8080\/TCP http.*from ConfigMap settings.*cpu: 250m/);
});

test("lists have k9s's keys, and take label selectors", async () => {
  await visit(page, '/?ns=shop');
  await page.keyboard.type(':deploy\n');
  await see(page, 'h1', 'Deployments');
  await visit(page, '/resources/pods?ns=shop');
  for (const [filter, row] of [['app notin (web,cart) !Completed', /^orders-0/], ['app in (web', /Invalid label selector/], ['app=orders', /^orders-0/]]) {
    await page.fill('#search', filter);
    await see(page, 'tbody tr:only-child, #main [role=alert]', row);
  }
  await page.keyboard.press('Enter');
  await see(page, 'tr:focus-within [data-label=Shell]');
  await assertAccessible(page);

  for (const [key, title] of [['s', 'Open a shell in orders-0'], ['Control+d', 'Delete orders-0'], ['e', 'Edit orders-0']]) {
    await page.focus('tbody [data-row]');
    await page.keyboard.press(key);
    await see(page, '#dialog h2', title);
    await page.keyboard.press('Escape');
  }
  await page.focus('tbody [data-row]');
  await page.keyboard.press('l');
  await see(page, '#log', 'order ');
  await page.keyboard.press('y');
  await see(page, '#yaml', 'kind: Pod');
});

test('all pages agree on a problem, which is shown once and remedied with a button', async (context) => {
  await routeForecasts(context);
  kubectl(`patch service web --type=json -p '[{"op": "replace", "path": "/spec/ports/0/targetPort", "value": 81}]'`);
  await visit(page, '/applications?ns=shop');
  await see(page, '.application.broken', /^web.*has a problem/i);
  await visit(page, WEB);
  await see(page, '.vertex.broken', /^Serviceweb.*Has a problem/);

  await visit(page, '/?ns=shop');
  await see(page, '.problem', /Service web.*targetPort 81/s);
  assert.equal((await page.innerText('#problems')).match(/leads to targetPort 81/g).length, 1);
  await assertAccessible(page);
  await press('Apply', '.problem:has-text("targetPort 81")');
  await see(page, '#dialog ins', '8080');
  assert.match(await readForecast(), /editing Service shop.web/);
  await confirm('kubectl patch services/web');
  assert.equal(field('service/web', '.spec.ports[0].targetPort'), '8080');
});

test('a Helm release shows its revisions, and its values only when asked', async () => {
  const chart = `${KUBECONFIG}.chart`;
  mkdirSync(`${chart}/templates`, { recursive: true });
  writeFileSync(`${chart}/Chart.yaml`, '{apiVersion: v2, name: till, version: 1.2.3}');
  writeFileSync(`${chart}/templates/all.yaml`, 'apiVersion: v1\nkind: ServiceAccount\nmetadata: {name: till}');
  for (const pin of ['old-pin', 'new-pin']) shell(`helm -n shop upgrade --install checkout ${chart} --set pin=${pin}`);

  await visit(page, '/helm');
  await see(page, 'tr:only-child', 'checkoutshop2deployedtill-1.2.3');
  await page.click('td a:text("checkout")');
  await see(page, '#main[aria-busy=false]', /superseded.*helm rollback checkout 1 -n shop --kube-context=.*ServiceAccount till\s*Exists/s);
  kubectl('delete serviceaccount till');
  await see(page, 'li:has(.broken)', /ServiceAccount till\s*Missing/);
  assert.doesNotMatch(await page.content(), /new-pin/);
  await press('Reveal', '#main');
  await see(page, '#dialog', 'pin: new-pin');
});

test('contexts are switched, and a confirmation holds only for its own', async () => {
  // Both reach the same objects, so only their names tell the plans apart.
  const config = JSON.parse(kubectl('config view --raw --minify -o json'));
  config.contexts = ['staging', 'production'].map((name) => ({ ...config.contexts[0], name }));
  writeFileSync(`${KUBECONFIG}.two`, JSON.stringify(config), { mode: 0o600 });
  const server = await startConsole(['--no-browser', '--kubeconfig', `${KUBECONFIG}.two`, '--context', 'staging', '--all-contexts']);
  const tab = await openPage(server);
  await visit(tab, '/resources/configmaps?ns=shop');
  await tab.getByLabel('Select settings').check();
  await tab.selectOption('#context', 'production');
  assert.equal(await tab.getByLabel('Select settings').isChecked(), false);
  await tab.click('td a:text-is("settings")');
  const [response] = await Promise.all([tab.waitForResponse('**/data/action'), tab.click('#actions :text("Delete")')]);
  await see(tab, '#dialog', /Context production.*--context=production/);
  assert.match(await tab.title(), /production/);

  const body = JSON.stringify({ ...(await response.json()).form, step: 'Confirm', context: 'staging' });
  const reply = await fetch(`${server.origin}/data/action`, { method: 'POST', headers: keyOf(server), body });
  assert.match((await reply.json()).dialog, /nothing was done/);
  assert.equal(field('configmap/settings', '.metadata.name'), 'settings');
  await visit(tab, '/?context=lost');
  await see(tab, '#main', /"lost" not found/);
  await tab.close();
});

test('a restricted user sees one namespace and no actions, on a phone', async () => {
  const viewer = await openConsoleAs('viewer');
  await viewer.setViewportSize({ width: 375, height: 700 });
  const expected = {
    '/': /problems? (found )?in shop.*You do not have access/s,
    '/applications': 'orders',
    '/timeline': 'updated Deployment web',
    '/helm': 'You do not have access',
    '/resources?q=settings': /ConfigMap shop.settings.*secrets \(forbidden/,
    '/resources/pods': 'orders-0',
    [ORDERS]: 'Container orders',
    [`${WEB}?tab=logs`]: 'listening',
    '/resources/secrets': 'You do not have access',
    '/resources/statefulsets.apps/shop/orders': /data-orders-0.*PersistentVolume.*No access/,
  };
  for (const [path, text] of Object.entries(expected)) {
    await visit(viewer, path);
    await see(viewer, '#main', text);
    await see(viewer, '#context', kubectl('config current-context'));
    assert.equal(await viewer.locator('[data-action]').count(), 0, path);
    assert.ok(await viewer.evaluate(() => document.documentElement.scrollWidth <= innerWidth), path);
  }
  await viewer.close();
});

test('a read-only console opens the browser through a private file, and takes no action', async () => {
  const recorder = `${KUBECONFIG}.browser`;
  writeFileSync(recorder, '#!/bin/sh\nprintf %s "$*" > "$0.part" && mv "$0.part" "$0.arguments"\n', { mode: 0o700 });
  const readOnly = await startConsole(['--read-only'], { BROWSER: recorder });
  for (let tries = 0; tries < 300 && !existsSync(`${recorder}.arguments`); tries++) await sleep(100);
  const file = readFileSync(`${recorder}.arguments`, 'utf8');
  assert.equal(statSync(file).mode & 0o777, 0o600);
  const reader = await openPage(readOnly, `file://${file}`);
  for (const path of [WEB, ORDERS, '/resources/pods']) {
    await visit(reader, path);
    assert.equal(await reader.locator('[data-action], [data-select]').count(), 0, path);
  }
  for (const action of ['Create', 'Run', 'Suspend', 'Resume', 'Shell', 'Debug', 'Forward']) {
    const request = JSON.stringify({ action, resource: 'pods', namespace: 'shop', name: 'orders-0' });
    assert.equal(await statusOf(readOnly, '/data/action', keyOf(readOnly), request), 403);
  }
  assert.equal(await statusOf(readOnly, '/data/session', keyOf(readOnly)), 403);
  await reader.close();
  const form = JSON.stringify({ action: 'Delete', resource: 'services', namespace: 'shop', name: 'web' });
  assert.equal(await statusOf(readOnly, '/data/action', keyOf(readOnly), form), 403);
  assert.equal(await statusOf(readOnly, '/data/forecast', keyOf(readOnly), form), 403);
  assert.equal(await statusOf(link, '/data/action', keyOf(readOnly), form), 401);
});

test('requests need the key, the host and the origin', async () => {
  assert.equal(await statusOf(link, '/data/page', keyOf(link)), 200);
  for (const path of ['/data/page', '/data/log', '/data/logs', '/data/fields', '/data/forecast']) assert.equal(await statusOf(link, path, {}), 401);
  for (const header of [{ host: `other.invalid:${link.port}` }, { origin: 'http://127.0.0.1:1' }, { origin: 'null' }]) {
    assert.equal(await statusOf(link, '/data/page', { ...keyOf(link), ...header }), 403);
  }
  assert.equal(await statusOf(link, '/data/action', keyOf(link), '{'), 400);
  const response = await page.goto('/');
  assert.match(response.headers()['content-security-policy'], /^default-src 'none'; script-src 'self';/);
  assert.deepEqual(await page.context().cookies(), []);
});

test('pods are seen to leave a node that was killed', async () => {
  await see(cartMap, '.vertex.broken', /node-3\s*Not ready/);
  await see(cartMap, '.vertex.healthy', /on node-[12]/);
  await cartMap.close();
  await see(page, '.problem', /Node node-3.*Outage.*stopped reporting/s);
});

test('a forecast shows what an edit, scaling and a deletion would do', async (context) => {
  await routeForecasts(context);
  await visit(page, '/resources/services/shop/web');
  await press('Edit');
  await page.fill('textarea', (await page.inputValue('textarea')).replace('app: web', 'app: typo'));
  await press('Review', '#dialog');
  assert.match(await readForecast(), /^Not safe: Service shop.web would have no ready endpoint.*Outages.*Assumed/s);
  assert.equal(field('service/web', '.spec.selector.app'), 'web');
  await assertAccessible(page);
  await Promise.all([page.waitForEvent('dialog').then((question) => question.accept()), press('Cancel', '#dialog')]);

  kubectl('create quota full --hard=pods=1');
  kubectl("wait --for=jsonpath='{.status.used}' quota/full --timeout=60s");
  await visit(page, WEB);
  await press('Scale');
  await page.fill('#dialog input', '5');
  await press('Review', '#dialog');
  assert.match(await readForecast(), /^Not safe: .*exceeded quota: full/s);
  kubectl('delete quota full');

  for (const name of ['spare-1', 'spare-2']) kubectl(`create secret generic ${name} --from-literal=pin=unseen`);
  await visit(page, '/resources/secrets?ns=shop');
  for (const name of ['spare-1', 'spare-2']) await page.getByLabel(`Select ${name}`).check();
  await press('Delete', '#selection');
  assert.match(await readForecast(), /^Safe: .*spare-1 would be deleted.*spare-2 would be deleted/s);
  assert.doesNotMatch(await page.innerHTML('#dialog'), new RegExp(`unseen|${btoa('unseen')}`));
});

test('a node is cordoned, drained and uncordoned', async (context) => {
  await routeForecasts(context);
  await visit(page, '/resources/nodes/node-2');
  await press('Cordon');
  await confirm('kubectl cordon');
  await see(page, '.heading', 'Cordoned');
  // A drain that can evict nothing takes one trial, and not sixteen.
  kubectl('create pdb all --selector=app --min-available=99');
  await press('Drain');
  await see(page, '#dialog', 'shop/orders-0');
  assert.match(await readForecast(), /^Not safe: PodDisruptionBudget shop.all would block the drain of node-2/);
  kubectl('delete pdb all');
  await confirm('kubectl drain');
  await see(page, '.node', '0 pods');
  await press('Uncordon');
  await confirm('kubectl uncordon');
  assert.equal(field('node/node-2', '.spec.unschedulable'), '');
});

test('a forecast ends with its dialog, and does not delay the action', async (context) => {
  // The requests get no response.
  await routeForecasts(context, () => {});
  await visit(page, WEB);
  for (const button of ['Back', 'Cancel', 'Scale']) {
    if (await page.isHidden('#dialog')) await press('Scale');
    await page.fill('#dialog input', '1');
    const [request] = await Promise.all([page.waitForRequest(FORECAST), press('Review', '#dialog')]);
    await see(page, '#forecast .loading');
    await Promise.all([page.waitForEvent('requestfailed', (failed) => failed === request), press(button, '#dialog')]);
  }
  assert.equal(field('deployment/web', '.spec.replicas'), '1');
});

test('a page recovers when the API server restarts', async () => {
  const viewer = await openConsoleAs('viewer');
  for (const tab of [page, viewer]) await visit(tab, '/resources/configmaps');
  shell('"$SKIFF" cluster stop node-1');
  for (const tab of [page, viewer]) {
    await see(tab, '#outage', 'Disconnected');
    await see(tab, 'tbody', 'settings');
  }
  shell('"$SKIFF" cluster start node-1');
  await see(page, '.top', 'Live');
  kubectl('create configmap afterwards');
  await see(page, 'tbody', 'afterwards');
});
