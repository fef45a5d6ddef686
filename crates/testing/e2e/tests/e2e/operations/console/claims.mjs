// The console leaves nothing out silently, reports what has happened, agrees with itself, and offers a way forward.
/* global document, getSelection */
import assert from 'node:assert/strict';
import { mkdirSync, readFileSync, writeFileSync } from 'node:fs';
import { relative } from 'node:path';
import { describe, test } from 'node:test';

import {
  GOOD_IMAGE, KUBECONFIG, assertAccessible, field, image, kubectl, openConsole, openConsoleAs, openPage, see, shell, startConsole, visit,
} from './harness.mjs';

const BAD_IMAGE = 'skiff.local/busybox:typo';

const create = (...items) => kubectl('create -f -', JSON.stringify({ apiVersion: 'v1', kind: 'List', items }));
const patch = (object, change) => kubectl(`patch ${object} --type=merge --patch "$(cat)"`, JSON.stringify(change));
const core = (kind, name, fields) => ({ apiVersion: 'v1', kind, metadata: { name }, ...fields });
const container = (script, fields) => ({ name: 'main', image: GOOD_IMAGE, imagePullPolicy: 'Never', command: ['sh', '-c', script], ...fields });
const podSpec = (script = 'exec sleep 3600', fields = {}) => ({ terminationGracePeriodSeconds: 1, containers: [container(script, fields)] });

function workload(kind, name, pod = podSpec(), fields = {}) {
  const labels = { app: name };
  return { apiVersion: 'apps/v1', kind, metadata: { name }, spec: { selector: { matchLabels: labels }, template: { metadata: { labels }, spec: pod }, ...fields } };
}

kubectl('create namespace shop');
kubectl('wait --for=create serviceaccount/default --timeout=60s');
const longLog = 'seq 6100; head -c 20000 /dev/zero | tr "\\0" x; echo " needle and needle"; exec sleep 3600';
const pvc = { accessModes: ['ReadWriteOnce'], resources: { requests: { storage: '1Gi' } } };
create(
  core('Secret', 'pin', { stringData: { pin: '1' } }),
  core('PersistentVolumeClaim', 'data', { spec: pvc }),
  core('Service', 'front', { spec: { selector: { app: 'web' }, ports: [{ port: 80, targetPort: 8080 }] } }),
  core('Pod', 'talker', { spec: { ...podSpec(longLog), volumes: [{ name: 'data', persistentVolumeClaim: { claimName: 'data' } }] } }),
  workload('Deployment', 'web', podSpec('hostname; exec httpd -f -p 8080')),
  workload('Deployment', 'reader', podSpec(undefined, { envFrom: [{ secretRef: { name: 'pin' } }] })),
  workload('StatefulSet', 'manual', podSpec(), { updateStrategy: { type: 'OnDelete' } }),
);
const { page, press, confirm } = await openConsole();
kubectl('wait --for=condition=Available deployment --all --timeout=120s');
kubectl('wait --for=condition=Ready pod --all --timeout=120s');

async function edit(from, to) {
  await page.fill('textarea', (await page.inputValue('textarea')).replace(from, to));
  await press('Review', '#dialog');
}

describe('nothing is left out silently', () => {
  test('the timeline shows the line that differs, and what it covers', async () => {
    const file = (last) => `${Array.from({ length: 100 }, (_, line) => `directive number ${line};\n`).join('')}${last}\n`;
    const fillers = Array.from({ length: 110 }, (_, number) => core('ConfigMap', `filler-${number + 100}`));
    create(core('ConfigMap', 'settings', { data: { 'nginx.conf': file('listen 80;'), spare: 'unused' } }));
    patch('configmap/settings', { data: { 'nginx.conf': file('listen 81;') } });
    create(...fillers);
    patch('configmap/settings', { data: { spare: null } });

    await visit(page, '/timeline?ns=shop&kind=configmaps');
    await see(page, '#changes li:first-child del', 'unused');
    await see(page, '#coverage', /60 of 11\d objects/);
    await page.click('#coverage a');
    await page.locator('#coverage').waitFor({ state: 'detached' });

    await page.fill('#search', `${await page.innerText('#changes strong')} settings listen `);
    await see(page, '#changes li:only-child .diff', /98 unchanged lines.*number 99;listen 80;listen 81;$/);
    assert.deepEqual(await page.locator('.diff :is(del, ins)').allInnerTexts(), ['listen 80;', 'listen 81;']);
    await assertAccessible(page);
  });

  test('a refused edit gives the reason, and a dialog shows all of its change', async () => {
    await visit(page, '/resources/deployments.apps/shop/web');
    await press('Edit');
    await edit('replicas: 1', 'replica: 1');
    await see(page, '#dialog [role=alert]', /^.{0,100}unknown field "spec.replica"/);
    await edit('replica: 1', 'replicas: one');
    await see(page, '#dialog [role=alert]', /^.{0,100}cannot unmarshal string/);
    await Promise.all([page.waitForEvent('dialog').then((question) => question.accept()), press('Cancel', '#dialog')]);

    await press('Scale');
    await page.fill('#dialog input', '0');
    await press('Review', '#dialog');
    await see(page, '#dialog ins', /^0$/);

    kubectl('create configmap lost --from-literal=colour=teal');
    kubectl('delete configmap lost');
    await visit(page, '/resources/configmaps/shop/lost?tab=timeline');
    await press('Recreate', '#changes');
    await see(page, '#dialog ins', 'colour: teal');
  });

  test('a whole log is searched and saved', async () => {
    await visit(page, '/resources/pods/shop/talker?tab=logs');
    await see(page, '#log-status', /^The last \d+ lines; Whole log/);
    await page.getByLabel('Whole log').click();
    await see(page, '#log-status', 'The last 5000 of 6101 lines');
    const [download] = await Promise.all([page.waitForEvent('download'), press('Save', '#log-tools')]);
    assert.ok(readFileSync(await download.path(), 'utf8') === `${kubectl('logs talker')}\n`);

    await page.fill('#search', 'needle');
    await see(page, '#log-status', '1 line found in the whole log');
    assert.equal(await page.locator('#log mark').count(), 2);
  });

  test('a hidden tab keeps its place in a log', async () => {
    await visit(page, '/resources/pods/shop/talker?tab=logs');
    await see(page, '#log', 'needle');
    const status = await page.innerText('#log-status');
    await page.locator('#log').evaluate((log) => log.scrollTo(0, 500));

    const setHidden = (value) => page.evaluate((value) => {
      Object.defineProperty(document, 'hidden', { value, configurable: true });
      document.dispatchEvent(new Event('visibilitychange'));
    }, value);
    await setHidden(true);
    await setHidden(false);
    kubectl("exec talker -- sh -c 'echo later >/proc/1/fd/1'");
    await see(page, '#log div', 'later');
    assert.equal(await page.locator('#log').evaluate((log) => log.scrollTop), 500);
    assert.equal(await page.locator('#log div').count(), Number(/\d+/.exec(status)) + 1);
  });

  test('the log of a pod that waits for its init container is that one, and outlasts the pod', async () => {
    const initContainers = [container('echo migrating; exec sleep 3600', { name: 'migrate' })];
    create(core('Pod', 'stuck', { spec: { ...podSpec(), initContainers } }));
    await visit(page, '/resources/pods/shop/stuck?tab=logs');
    await see(page, '#log', 'migrating');
    kubectl('delete pod stuck');
    await see(page, '.notice', 'does not exist');
    await see(page, '#log', 'migrating');
  });

  test('a list ends when its user loses the right to it', async () => {
    kubectl('create serviceaccount clerk');
    kubectl('create rolebinding clerk --clusterrole=edit --serviceaccount=shop:clerk');
    const clerk = await openConsoleAs('clerk');
    await visit(clerk, '/resources/secrets');
    await see(clerk, 'tbody', 'pin');

    kubectl('delete rolebinding clerk');
    // Access is checked when there is a change to show.
    for (let round = 0; round < 60 && await clerk.isVisible('tbody'); round++) {
      kubectl(`label secret pin --overwrite round=${round}`);
      await clerk.waitForTimeout(1000);
    }
    await see(clerk, '#main', 'You do not have access');
    await clerk.close();
  });
});

describe('an action says what has happened or what it waits for', () => {
  test('a restart with OnDelete leaves the pods', async () => {
    await visit(page, '/resources/statefulsets.apps/shop/manual');
    await press('Restart');
    await see(page, '#dialog .notice', 'Its pods stay');
    assert.doesNotMatch(await page.innerText('#dialog'), /serves nothing/);
    await press('Restart', '#dialog');
    await see(page, '#toast', /accepted.*until you delete them/);
  });

  test('a PVC waits for its pod, and a ConfigMap for nothing', async () => {
    await visit(page, '/resources/persistentvolumeclaims/shop/data');
    await press('Delete');
    await see(page, '#dialog .notice', /only once the pods that use it are gone.*talker/);
    await confirm('kubectl delete');
    await see(page, '#toast', /accepted.*talker/);

    await visit(page, '/resources/configmaps/shop/settings');
    await press('Delete');
    await confirm('kubectl delete');
    await see(page, '#toast', /settings: done$/);
  });

  test('a forward to a pod warns, and is not open once that is gone', async () => {
    await visit(page, '/resources/pods/shop/talker');
    await press('Forward a port');
    await page.fill('#dialog input', ':80');
    await press('Review', '#dialog');
    await see(page, '#dialog .notice', 'only while this pod runs');
    await confirm('kubectl port-forward');
    await see(page, 'td .healthy', 'Open');

    kubectl('delete pod talker');
    await see(page, 'td .broken', 'No pod');
    await press('Stop', '#main');
  });
});

describe('all pages agree on health', () => {
  test("a Service's misspelled selector marks its application", async () => {
    await visit(page, '/applications?ns=shop');
    await see(page, '.application.healthy', /^web/);
    patch('service/front', { spec: { selector: { app: 'wbe' } } });
    await see(page, '.application.broken', /^webIts Service has a problem/);
    await see(page, '.application.healthy', /^reader/);
    for (const [path, selector] of [['deployments.apps?q=web', '.dot'], ['deployments.apps/shop/web', '.heading .state'], ['services?q=front', '.dot']]) {
      await visit(page, `/resources/${path}`);
      await see(page, `${selector}.broken`);
    }
    patch('service/front', { spec: { selector: { app: 'web' } } });
  });

  test('the totals agree with the problems', async () => {
    create(core('Pod', 'gated', { spec: { ...podSpec(), schedulingGates: [{ name: 'example.com/hold' }] } }));
    await visit(page, '/?ns=shop');
    await see(page, '#problems.changing', /No problems found in shop, but not everything is ready.*gatedGated/s);
    await assertAccessible(page);
    kubectl('delete pod gated');

    patch('secret/pin', { stringData: { pin: '2' } });
    await see(page, '.problem', 'Deployment reader');
    await see(page, '.total', '1/2 deployments healthy');
    await see(page, '.total', '2/3 pods healthy');
    kubectl('delete deployment reader');
  });

  test('a Helm release is as healthy as its objects and hooks, and does not go back to what it left', async () => {
    const chart = `${KUBECONFIG}.chart`;
    const hook = { name: 'migrate', annotations: { 'helm.sh/hook': 'pre-upgrade' } };
    const job = { apiVersion: 'batch/v1', kind: 'Job', metadata: hook, spec: { backoffLimit: 0, template: { spec: { ...podSpec('exit 1'), restartPolicy: 'Never' } } } };
    mkdirSync(`${chart}/templates`, { recursive: true });
    writeFileSync(`${chart}/Chart.yaml`, '{apiVersion: v2, name: register, version: 1.2.3}');
    writeFileSync(`${chart}/templates/all.yaml`, JSON.stringify(workload('Deployment', 'till', podSpec(undefined, { image: '{{ .Values.image }}' }))));
    const upgrade = (tag) => shell(`helm -n shop upgrade --install checkout ${chart} --set image=${tag} 2>&1`);

    upgrade(GOOD_IMAGE);
    await visit(page, '/helm?q=register');
    await see(page, 'tr:has(.healthy)', 'checkout');
    upgrade(BAD_IMAGE);
    await see(page, 'td .broken', 'deployed, but has a problem');
    await page.click('td a:text("checkout")');
    await see(page, 'li:has(.broken)', 'Deployment till');
    await see(page, '.command', 'helm rollback checkout 1 ');

    shell('helm -n shop rollback checkout 1');
    await see(page, 'tr:has(.healthy)', /^3deployed/);
    assert.equal(await page.locator('.command').count(), 0);
    await page.selectOption('#rollback select', '2');
    await see(page, '.command', 'helm rollback checkout 2 ');

    writeFileSync(`${chart}/templates/hook.yaml`, JSON.stringify(job));
    assert.throws(() => upgrade(GOOD_IMAGE));
    await see(page, 'li:has(.broken)', /Job migrate\s*hook\s*Failed/);
    await assertAccessible(page);
    shell('helm -n shop uninstall checkout');
  });
});

describe('there is a way forward', () => {
  test('a conflict shows both values, and only the same field is one', async () => {
    for (const [choice, mine, theirs, expected] of [['Keep theirs', 81, 82, 82], ['Use mine', 83, 84, 83]]) {
      await visit(page, '/resources/services/shop/front');
      await press('Edit');
      await page.fill('textarea', (await page.inputValue('textarea')).replace(/ {2}labels:\n.*\n|(?= {2}name: front)/, `  labels: {edit: n${mine}}\n`));
      patch('service/front', { spec: { ports: [{ port: theirs, targetPort: theirs + 8000 }] } });
      await edit(/- port: \d+/, `- port: ${mine}`);
      await see(page, '#dialog:has([value=UseMine]) .diff', `spec.ports[0].port${theirs}${mine}`);
      assert.equal(await page.locator('#dialog .diff').count(), 1);
      await assertAccessible(page);

      await press(choice, '#dialog');
      await confirm('kubectl patch');
      assert.equal(field('service/front', '.spec.ports[0].port} {.spec.ports[0].targetPort} {.metadata.labels.edit'), `${expected} ${theirs + 8000} n${mine}`);
    }
    kubectl('delete service front');
  });

  test('a choice does not decide a conflict that came after it', async () => {
    patch('configmap/filler-102', { data: { first: 'start', second: 'start' } });
    await visit(page, '/resources/configmaps/shop/filler-102');
    await press('Edit');
    await see(page, 'textarea');
    patch('configmap/filler-102', { data: { first: 'theirs' } });
    await edit(/start/g, 'mine');
    await see(page, '#dialog .diff', 'data.firsttheirsmine');

    patch('configmap/filler-102', { data: { second: 'theirs' } });
    await press('Keep theirs', '#dialog');
    await see(page, '#dialog:has([value=UseMine]) .diff', 'data.secondtheirsmine');
    await press('Use mine', '#dialog');
    await confirm('kubectl patch');
    assert.equal(field('configmap/filler-102', '.data.first} {.data.second'), 'mine mine');
  });

  test('a revert of a field that has changed again offers the same choice', async () => {
    for (const size of ['small', 'medium', 'large']) patch('configmap/filler-101', { data: { size } });
    await visit(page, '/resources/configmaps/shop/filler-101?tab=timeline');
    await press('Revert', '.change:has(ins:text("medium"))');
    await see(page, '#dialog .diff', 'data.sizelargesmall');
    await press('Use mine', '#dialog');
    await confirm('kubectl patch');
    assert.equal(field('configmap/filler-101', '.data.size'), 'small');
  });

  test('a rollback has a choice of revisions, and restores their change causes as kubectl does', async () => {
    const cause = () => field('deployment/web', '.metadata.annotations.kubernetes\\.io/change-cause');
    const release = (tag, text) => {
      const containers = [container('hostname; exec sleep 3600', { image: tag })];
      patch('deployment/web', { metadata: { annotations: { 'kubernetes.io/change-cause': text } }, spec: { template: { spec: { containers } } } });
    };
    await visit(page, '/resources/deployments.apps/shop/web?tab=logs');
    const first = field('pods -l app=web', '.items[0].metadata.name');
    await see(page, '#log', first);
    release(GOOD_IMAGE, 'good release');
    kubectl(`wait --for=delete pod/${first} --timeout=60s`);
    await see(page, `#log:not([data-source*="${first}"])`, `${first}/main ${first}`);
    release(BAD_IMAGE, 'bad release');
    kubectl("wait --for=jsonpath='{.status.observedGeneration}'=3 deployment/web --timeout=60s");

    await press('Roll back');
    await see(page, '#revisions li:has(:checked)', /Revision 2.*good release/);
    await press('Review', '#dialog');
    await confirm('--to-revision=2');
    kubectl('rollout status deployment/web --timeout=60s');
    assert.deepEqual([image('deployment/web'), cause()], [GOOD_IMAGE, 'good release']);
    assert.match(kubectl('rollout history deployment/web'), /3 +bad release\n4 +good release/);

    await press('Roll back');
    await see(page, '#revisions li:not(:has(:checked))', /Revision 3.*bad release.*was rolled back/);
    await see(page, '#revisions li:has(:checked)', 'Revision 1');
    await assertAccessible(page);
  });

  test('a copied command works in another directory', async () => {
    const file = relative('.', KUBECONFIG);
    for (const [flags, env] of [[['--kubeconfig', file], {}], [[], { KUBECONFIG: file }]]) {
      const tab = await openPage(await startConsole(['--no-browser', ...flags], env));
      await visit(tab, '/resources/configmaps/shop/filler-100');
      await tab.click('#actions :text("Delete")');
      const command = await tab.getAttribute('#dialog [data-copy]', 'data-copy');
      assert.ok(command.includes(`--kubeconfig=${KUBECONFIG}`), command);
      assert.match(shell(`cd / && ${command} --dry-run=server`), /deleted/);
      await tab.close();
    }
  });

  test('a shell keeps the keyboard after a selection, and exit is no error', async () => {
    await page.context().grantPermissions(['clipboard-read', 'clipboard-write']);
    await visit(page, '/resources/pods/shop/manual-0');
    await press('Shell');
    await confirm('kubectl exec');
    await see(page, '#screen', '#');
    await page.keyboard.type('echo $((1200 + 34))\n');
    const selectResult = async () => {
      await page.locator('#screen div', { hasText: /^1234$/ }).dblclick({ position: { x: 10, y: 8 } });
      assert.equal(await page.evaluate(() => getSelection().toString().trim()), '1234');
    };

    await selectResult();
    await page.keyboard.press('Control+c');
    await page.keyboard.type('echo got');
    await selectResult();
    await page.keyboard.press('Control+v');
    await page.keyboard.press('Enter');
    await see(page, '#screen div', /^got1234$/);

    await page.keyboard.type('false; exit\n');
    await see(page, '#outcome.neutral', /^The shell has ended with exit code 1.$/);
  });

  test('keys reach every row, and going back returns to the same one', async () => {
    await visit(page, '/resources/configmaps?ns=shop&q=filler');
    for (const [keys, row] of [[['ArrowDown', 'ArrowDown'], 101], [['G'], 209], [['g', 'g'], 100]]) {
      for (const key of keys) await page.keyboard.press(key);
      await see(page, '[data-row]:focus', `filler-${row}`);
    }
    await page.focus('[data-row]:text("filler-199")');
    for (const [key, row] of [['j', 200], ['k', 199]]) {
      await page.keyboard.press(key);
      await see(page, '[data-row]:focus', `filler-${row}`);
    }

    const buttons = page.locator('tr:focus-within .row-actions div');
    const opacity = () => buttons.evaluate((element) => element.computedStyleMap().get('opacity').value);
    assert.equal(await opacity(), 0);
    await page.hover('tr:focus-within .row-actions');
    assert.equal(await opacity(), 1);

    await page.keyboard.press('Enter');
    await see(page, 'h1', 'filler-199');
    await page.keyboard.press('Escape');
    await see(page, '[data-row]:focus', 'filler-199');
    await page.keyboard.press('Escape');
    await see(page, '#count', /^11\d objects/);
  });

  test('a blocked drain names the pod and its budget, stops when told, and ends when it can', async () => {
    kubectl('create pdb keep-web --selector=app=web --min-available=1');
    kubectl("wait --for=jsonpath='{.status.currentHealthy}'=1 pdb/keep-web --timeout=60s");
    await visit(page, '/resources/nodes/node-1');
    const drain = async () => {
      await press('Drain');
      await press('Drain', '#dialog');
      await see(page, '#blocked li', /shop.web-.*budget keep-web needs 1 healthy/s);
    };

    await drain();
    await assertAccessible(page);
    await press('Stop draining', '#dialog');
    await page.locator('#dialog').waitFor({ state: 'hidden' });

    await drain();
    await press('Stop and uncordon', '#dialog');
    await confirm('kubectl uncordon');
    assert.equal(field('node/node-1', '.spec.unschedulable'), '');

    await drain();
    kubectl('delete pdb keep-web');
    await see(page, '#toast', 'Drain Node node-1: done');
    assert.equal(field('pods --field-selector=spec.nodeName=node-1', '.items[*].metadata.name'), '');
  });

  test('a drain offers to delete a pod to those who may, and goes on after that', async () => {
    for (const name of ['kept', 'spare']) {
      create(core('Pod', name, { metadata: { name, labels: { app: 'kept' } }, spec: { ...podSpec(), nodeName: 'node-1' } }));
    }
    kubectl('wait --for=condition=Ready pod/kept pod/spare --timeout=60s');
    kubectl('create pdb kept --selector=app=kept --min-available=2');
    kubectl('create serviceaccount drainer');
    const rules = [
      { apiGroups: ['*'], resources: ['*'], verbs: ['get', 'list', 'watch'] },
      { apiGroups: [''], resources: ['nodes', 'pods/eviction'], verbs: ['patch', 'create'] },
      { apiGroups: [''], resources: ['pods'], resourceNames: ['spare'], verbs: ['delete'] },
    ];
    create({ apiVersion: 'rbac.authorization.k8s.io/v1', kind: 'ClusterRole', metadata: { name: 'drainer' }, rules });
    kubectl('create clusterrolebinding drainer --clusterrole=drainer --serviceaccount=shop:drainer');

    const drainer = await openConsoleAs('drainer');
    await visit(drainer, '/resources/nodes/node-1');
    await drainer.click('#actions :text("Drain")');
    await see(drainer, '#dialog [value=Confirm]');
    // What has been sent cannot be cancelled, so the dialog comes back and its rounds go on.
    const escapeMeanwhile = (route) => drainer.keyboard.press('Escape').then(() => route.continue());
    await drainer.route('**/data/action', escapeMeanwhile, { times: 1 });
    await drainer.click('#dialog [value=Confirm]');
    await see(drainer, '#blocked li:has(button)', 'shop/spare');
    await see(drainer, '#blocked li:not(:has(button))', 'shop/kept');

    await drainer.click('#blocked button');
    await drainer.click('#dialog :text("Cancel")');
    await drainer.click('#blocked button');
    await drainer.click('#dialog [value=Confirm]');
    await see(drainer, '#draining', 'Waiting for 1 pod.');
    kubectl('delete pdb kept');
    await see(drainer, '#toast', 'Drain Node node-1: done');
    await drainer.close();
  });
});
