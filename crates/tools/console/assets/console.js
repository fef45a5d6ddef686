// The browser's part of the console: it merges the server's HTML into the document, and handles input.
// All markup comes from the server's escaping templates. Logs and messages are only ever inserted as text.

import { byId, describe, readLines, request, toast, waitToRetry } from './common.js';
import { mountEditor } from './editor.js';
import { saveLog, syncLog } from './logs.js';
import { awaitPlace, currentPlace, focusEnd, focusRow, isInList, pressHotkey, selectAll, selectedRows, syncPlace, syncSelection } from './rows.js';
import { syncShell } from './shell.js';

const TYPING_MS = 150;

const app = byId('app');
const dialog = /** @type {HTMLDialogElement} */ (byId('dialog'));
const help = /** @type {HTMLDialogElement} */ (byId('help'));

/** Moves the key out of the address bar. Unlike a cookie, local storage belongs to this port alone. */
function adoptKey() {
  const key = new URLSearchParams(location.hash.slice(1)).get('key');
  if (!key) return;
  localStorage.setItem('key', key);
  history.replaceState(null, '', location.href.split('#')[0]);
}

// Merging, which keeps focus, selections and scroll positions

/** @param {string} html */
function parse(html) {
  const template = document.createElement('template');
  template.innerHTML = html;
  return template.content;
}

/** Nodes with the same identity are updated in place. @param {Node} node */
const identity = (node) => (node instanceof Element ? `${node.nodeName}#${node.id}${node.getAttribute('data-action') ?? ''}` : node.nodeName);

/** @param {Node} current @param {Node} wanted */
function mergeChildren(current, wanted) {
  const unused = Map.groupBy([...current.childNodes], identity);
  const pairs = [...wanted.childNodes].map((next) => ({ next, existing: unused.get(identity(next))?.shift() }));
  for (const node of [...unused.values()].flat()) node.remove();
  let position = current.firstChild;
  for (const { next, existing } of pairs) {
    if (existing && existing === position) position = position.nextSibling;
    else current.insertBefore(existing ?? next, position);
    if (existing && !existing.isEqualNode(next)) mergeNode(existing, next);
  }
}

/** @param {Node} current @param {Node} wanted */
function mergeNode(current, wanted) {
  if (!(current instanceof Element && wanted instanceof Element)) {
    current.nodeValue = wanted.nodeValue;
    return;
  }
  for (const name of current.getAttributeNames()) {
    // Whether <details> are open is the user's choice.
    if (!wanted.hasAttribute(name) && name !== 'open') current.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (current.getAttribute(name) !== value) current.setAttribute(name, value);
  }
  if (!current.hasAttribute('data-client')) mergeChildren(current, wanted);
  if (current instanceof HTMLSelectElement) {
    current.selectedIndex = [...current.options].findIndex((option) => option.defaultSelected);
  } else if (current instanceof HTMLInputElement && !current.dataset.select) {
    current.checked = current.defaultChecked;
    if (current !== document.activeElement) current.value = current.defaultValue;
  }
}

// The live page

let pageStream = new AbortController();
/** Nothing of a page, such as its selected rows, is carried over to another context. */
const pageIdentity = () => `${location.pathname} ${new URLSearchParams(location.search).get('context')}`;
let shownPage = pageIdentity();
/** What has been typed since the colon, until the page with the search field is there. @type {string | null} */
let typedAhead = null;
/** Whether Enter has been pressed in the search field, whose results may not have arrived. */
let isSearchEntered = false;

/** Shows the page of the current URL until the next call. */
async function followPage() {
  pageStream.abort();
  pageStream = new AbortController();
  const { signal } = pageStream;
  adoptKey();
  // A browser opens only six connections to one server, so hidden tabs release theirs.
  if (document.hidden) {
    syncLog();
    syncShell();
  }
  while (!signal.aborted && !document.hidden) {
    try {
      const response = await request(`/data/page?url=${encodeURIComponent(location.pathname + location.search)}`, { signal });
      for await (const frames of readLines(response)) showFrame(JSON.parse(frames[frames.length - 1]));
    } catch (error) {
      if (signal.aborted) return;
      const isLocked = error instanceof Error && error.cause === 401;
      if (isLocked) app.replaceChildren();
      byId('locked').hidden = !isLocked;
      byId('stopped').hidden = isLocked;
      console.warn(error);
    }
    await waitToRetry();
  }
}

/** @param {{title: string, html: string}} frame */
function showFrame(frame) {
  const isNewPage = shownPage !== pageIdentity();
  shownPage = pageIdentity();
  if (isNewPage) document.getElementById('main')?.remove();
  byId('locked').hidden = true;
  byId('stopped').hidden = true;
  document.title = frame.title;
  mergeChildren(app, parse(frame.html));
  if (isNewPage) {
    byId('main').focus({ preventScroll: true });
    scrollTo(0, 0);
  }
  syncPlace();
  syncSearch();
  drawEdges();
  syncLog();
  syncShell();
  syncSelection();
}

/** Carries out what was typed ahead of the page. */
function syncSearch() {
  const search = document.getElementById('search');
  if (!(search instanceof HTMLInputElement)) return;
  if (typedAhead !== null) {
    search.focus();
    search.value = typedAhead;
    typedAhead = null;
    if (search.value) search.dispatchEvent(new Event('input', { bubbles: true }));
  }
  if (!isSearchEntered || search.value !== search.defaultValue) return;

  isSearchEntered = false;
  const kind = app.querySelector('a[data-exact]');
  if (kind instanceof HTMLAnchorElement) navigate(kind.href);
  else focusRow(1);
}

let typingTimer = 0;

/** @param {string} url */
function navigate(url) {
  clearTimeout(typingTimer);
  awaitPlace(null);
  if (url !== location.href) {
    history.replaceState({ ...history.state, place: currentPlace() }, '');
    history.pushState({ hasPrevious: true }, '', url);
  }
  followPage();
}

function onHistory() {
  clearTimeout(typingTimer);
  awaitPlace(history.state?.place ?? null);
  followPage();
}

/** As in k9s, Esc first drops the search, and then goes back. */
function goBack() {
  const search = document.getElementById('search');
  if (search instanceof HTMLInputElement && search.value) clearSearch(search);
  else if (history.state?.hasPrevious) history.back();
  else /** @type {HTMLElement | null} */ (app.querySelector('.crumbs a'))?.click();
}

/** @param {HTMLInputElement} search */
function clearSearch(search) {
  search.value = '';
  search.dispatchEvent(new Event('input', { bubbles: true }));
}

/** The list that the current page belongs to. */
const listPath = () => location.pathname.split('/').slice(0, location.pathname.startsWith('/resources/') ? 3 : 2).join('/');

/** @param {string} context */
function switchContext(context) {
  // The old context's buttons must not stay under the new one's name while that loads.
  byId('main').replaceChildren();
  navigate(`${listPath()}?${new URLSearchParams({ context })}`);
}

/** Puts the value of a filter into the URL. @param {Event} event */
function onFilter({ target, type }) {
  if (!(target instanceof HTMLInputElement || target instanceof HTMLSelectElement)) return;
  const name = target.dataset.parameter;
  const isSearch = target.type === 'search';
  if (!name || isSearch !== (type === 'input')) return;
  if (name === 'context') return switchContext(target.value);
  const isUnchecked = target instanceof HTMLInputElement && target.type === 'checkbox' && !target.checked;
  const url = new URL(location.href);
  if (target.value && !isUnchecked) url.searchParams.set(name, target.value);
  else url.searchParams.delete(name);
  url.searchParams.delete('page');
  // An object is in one namespace, so choosing another leads to the list of its kind.
  if (name === 'ns') url.pathname = listPath();
  if (!isSearch) return navigate(url.href);
  clearTimeout(typingTimer);
  typingTimer = setTimeout(() => {
    history.replaceState(history.state, '', url);
    followPage();
  }, TYPING_MS);
}

/** Connects the boxes of an application's map: from left to right, or downwards on a narrow screen. */
function drawEdges() {
  const canvas = document.getElementById('edges');
  if (!canvas) return;
  const origin = canvas.getBoundingClientRect();
  const isVertical = getComputedStyle(canvas.parentElement ?? canvas).flexDirection === 'column';
  /** @param {number} x @param {number} y */
  const point = (x, y) => `${x - origin.x},${y - origin.y}`;
  const curves = [...canvas.querySelectorAll('path')].map((path) => {
    const from = byId(path.dataset.from ?? '').getBoundingClientRect();
    const to = byId(path.dataset.to ?? '').getBoundingClientRect();
    const start = isVertical ? { x: from.x + from.width / 2, y: from.bottom } : { x: from.right, y: from.y + from.height / 2 };
    const end = isVertical ? { x: to.x + to.width / 2, y: to.top } : { x: to.left, y: to.y + to.height / 2 };
    const controls = [start, end].map(({ x, y }) => (isVertical ? point(x, (start.y + end.y) / 2) : point((start.x + end.x) / 2, y)));
    return { path, curve: `M${point(start.x, start.y)} C${controls.join(' ')} ${point(end.x, end.y)}` };
  });
  for (const { path, curve } of curves) path.setAttribute('d', curve);
}

// Actions

/** @type {{action?: string, input?: string, original?: string}} */
let dialogState = {};
/** Ends the forecast or the drain of the current dialog. */
let dialogWork = new AbortController();
/** A drain that goes on when the dialog that deletes one of its pods is closed. @type {object | null} */
let pausedDrain = null;

/** Also while the plan is shown in place of the editor. */
function hasUnsavedEdit() {
  const text = dialog.querySelector('textarea')?.value ?? dialogState.input;
  return Boolean(dialogState.original) && text !== dialogState.original;
}

/** It may have shown a Secret, so nothing of it is kept. */
function closeDialog() {
  dialogWork.abort();
  dialogState = {};
  dialog.close();
  dialog.replaceChildren();
  resumeDrain();
}

function resumeDrain() {
  if (!pausedDrain || dialog.open || dialog.ariaBusy) return;
  const form = { ...pausedDrain, step: 'Follow' };
  pausedDrain = null;
  submit(form);
}

/** @param {Event} event */
function cancelDialog(event) {
  event.preventDefault();
  if (!hasUnsavedEdit() || confirm('Discard your edit?')) closeDialog();
}

/** Adds the current namespace filter. @param {string} page */
function withNamespace(page) {
  const url = new URL(page, location.href);
  const namespace = new URLSearchParams(location.search).get('ns');
  if (namespace) url.searchParams.set('ns', namespace);
  return url.href;
}

/** @typedef {{done: string, page: string | null}} Done */

/** @param {object} form @param {AbortSignal} [signal] @returns {Promise<Done | {dialog: string, form: {action: string}}>} */
const takeStep = async (form, signal) => (await request('/data/action', { method: 'POST', body: JSON.stringify(form), signal })).json();

/** @param {Done} reply */
function finish({ done, page }) {
  closeDialog();
  selectAll(false);
  if (page) navigate(withNamespace(page));
  toast(done);
}

/** Takes one step of an action, and shows its result. @param {object} form */
async function submit(form) {
  if (dialog.ariaBusy) return toast('Another action is still running.');
  dialog.ariaBusy = 'true';
  // What has been sent cannot be cancelled, and the response would replace what is typed meanwhile.
  const controls = [...dialog.querySelectorAll('button'), ...dialog.querySelectorAll('textarea')];
  for (const control of controls) control.disabled = true;
  dialogWork.abort();
  try {
    const reply = await takeStep(form);
    if ('done' in reply) return finish(reply);

    if (document.getElementById('draining') && reply.form.action === 'Delete') pausedDrain = dialogState;
    dialogState = reply.form;
    dialog.replaceChildren(parse(reply.dialog));
    if (!dialog.open) dialog.showModal();
    mountEditor(dialog);
    loadFields(document.getElementById('fields'));
    // Never the confirming button, which a second Enter would press.
    const first = dialog.querySelector('[name=input]:checked') ?? dialog.querySelector('[name=input], [data-close]');
    if (first instanceof HTMLElement) first.focus({ preventScroll: true });
    dialog.scrollTop = 0;
  } catch (error) {
    toast(`The request failed: ${describe(error)}`);
  } finally {
    dialog.ariaBusy = null;
    for (const control of controls) control.disabled = false;
    // Also after a failure, which leaves the previous dialog.
    dialogWork = new AbortController();
    followForecast(dialogWork.signal);
    followDrain(dialogWork.signal);
    resumeDrain();
  }
}

/** Requests the rounds of a drain, if the dialog shows one. @param {AbortSignal} signal */
async function followDrain(signal) {
  while (document.getElementById('draining')) {
    await waitToRetry();
    try {
      const reply = await takeStep({ ...dialogState, step: 'Follow' }, signal);
      if ('done' in reply) return finish(reply);
      mergeChildren(dialog, parse(reply.dialog));
    } catch (error) {
      if (signal.aborted) return;
      toast(`The drain cannot go on: ${describe(error)}`);
    }
  }
}

/** Shows the dialog's forecast, if it has one. @param {AbortSignal} signal */
async function followForecast(signal) {
  const panel = document.getElementById('forecast');
  if (!panel) return;

  try {
    const response = await request('/data/forecast', { method: 'POST', body: JSON.stringify(dialogState), signal });
    for await (const frames of readLines(response)) {
      /** @type {{html: string, done: boolean}} */
      const { html, done } = JSON.parse(frames[frames.length - 1]);
      // A screen reader announces an alert only if its element is new.
      if (done) return panel.replaceChildren(parse(html));
      mergeChildren(panel, parse(html));
    }
    throw new Error('the response is incomplete');
  } catch (error) {
    // After a cancellation, the panel is no longer in the document.
    const notice = { className: 'notice', role: 'alert', textContent: `Cannot tell: ${describe(error)}` };
    panel.replaceChildren(Object.assign(document.createElement('p'), notice));
  }
}

/** Fills a part of the editor's reference, once. @param {EventTarget | null} parent */
async function loadFields(parent) {
  if (!(parent instanceof HTMLElement && parent.dataset.fields)) return;
  const url = parent.dataset.fields;
  delete parent.dataset.fields;
  try {
    parent.append(parse(await (await request(url, {})).text()));
  } catch (error) {
    parent.append(`Not available: ${describe(error)}`);
  }
}

dialog.addEventListener('toggle', ({ target }) => loadFields(target), { capture: true });

dialog.addEventListener('submit', (event) => {
  event.preventDefault();
  const fields = Object.fromEntries(new FormData(/** @type {HTMLFormElement} */ (event.target)));
  submit({ ...dialogState, ...fields, step: event.submitter?.getAttribute('value') });
});

// The browser can also close a dialog without asking the page, as with a phone's back button.
dialog.addEventListener('close', () => {
  if (dialog.open) return;
  if (hasUnsavedEdit()) dialog.showModal();
  else closeDialog();
});

addEventListener('beforeunload', (event) => {
  // In a shell, Ctrl+W is meant to delete a word.
  if (hasUnsavedEdit() || document.querySelector('#draining, #terminal:focus-within:not([data-ended])')) event.preventDefault();
});

// Mouse and keyboard

function toggleTheme() {
  const root = document.documentElement.dataset;
  const isDark = root.theme ? root.theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
  root.theme = isDark ? 'light' : 'dark';
  localStorage.setItem('theme', root.theme);
}

/** @param {MouseEvent} event */
function onClick(event) {
  const control = event.target instanceof Element && event.target.closest('a, button');
  if (!(control instanceof HTMLElement)) return;
  const { dataset } = control;
  if (control instanceof HTMLAnchorElement) {
    if (control.hash || control.target || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
    event.preventDefault();
    control.closest('.pager')?.parentElement?.scrollIntoView();
    typedAhead = control.id === 'find' ? '' : null;
    isSearchEntered = false;
    navigate(control.href);
  } else if (dataset.action) submit({ ...JSON.parse(dataset.action), selection: control.closest('#selection') ? selectedRows() : [] });
  else if (dataset.stop) request(dataset.stop, { method: 'DELETE' }).catch((error) => toast(describe(error)));
  else if (dataset.save) saveLog(dataset.save, dataset.source);
  else if ('close' in dataset && help.open) help.close();
  else if ('close' in dataset) cancelDialog(event);
  else if ('help' in dataset) help.showModal();
  else if ('themeToggle' in dataset) toggleTheme();
  else if (dataset.copy !== undefined) {
    navigator.clipboard.writeText(dataset.copy).then(() => toast('Copied'), (error) => toast(describe(error)));
  }
}

let previousKey = '';

/** @param {KeyboardEvent} event */
function onKey(event) {
  const { key, target } = event;
  if (key === 'Escape' && dialog.open) return cancelDialog(event);
  if (event.metaKey || event.altKey || dialog.open || help.open) return;
  const isInField = (target instanceof HTMLInputElement && !target.dataset.select) || target instanceof HTMLSelectElement;
  if (event.ctrlKey) {
    if (key === 'd' && !isInField && !(target instanceof HTMLTextAreaElement) && pressHotkey('Ctrl+D')) event.preventDefault();
    return;
  }
  if (typedAhead !== null && (key.length === 1 || key === 'Enter')) {
    if (key === 'Enter') isSearchEntered = true;
    else typedAhead += key;
    return event.preventDefault();
  }
  if (isInField) {
    if (key === 'Escape') {
      if (target instanceof HTMLInputElement && target.type === 'search') clearSearch(target);
      byId('main').focus({ preventScroll: true });
    } else if (target.type === 'search' && key === 'ArrowDown') focusRow(1);
    else if (target.type === 'search' && key === 'Enter') {
      isSearchEntered = true;
      syncSearch();
    } else return;
    return event.preventDefault();
  }
  const followsG = previousKey === 'g';
  const section = followsG && [...app.querySelectorAll('a')].find((link) => link.dataset.key === key);
  previousKey = followsG ? '' : key;
  if (section) navigate(section.href);
  else if (key === '/') document.getElementById('search')?.focus();
  else if (key === ':') document.getElementById('find')?.click();
  else if (key === 'c') document.getElementById('context')?.focus();
  else if (key === 'n') document.getElementById('namespace')?.focus();
  else if (key === 'j' || (key === 'ArrowDown' && isInList())) focusRow(1);
  else if (key === 'k' || (key === 'ArrowUp' && isInList())) focusRow(-1);
  else if (key === 'g' && followsG) focusEnd('first');
  else if (key === 'G') focusEnd('last');
  else if (key === 'Escape') goBack();
  else if (key === '?') help.showModal();
  // Space presses a button that has the focus.
  else if ((key === ' ' && !(target instanceof HTMLAnchorElement)) || !pressHotkey(key)) return;
  event.preventDefault();
}

document.documentElement.dataset.theme = localStorage.getItem('theme') ?? '';
// The browser would scroll before the page is there.
history.scrollRestoration = 'manual';
document.addEventListener('click', onClick);
document.addEventListener('keydown', onKey);
document.addEventListener('input', onFilter);
document.addEventListener('change', onFilter);
document.addEventListener('visibilitychange', followPage);
addEventListener('popstate', onHistory);
addEventListener('resize', drawEdges);
followPage();
