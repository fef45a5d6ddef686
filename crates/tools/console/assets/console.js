// The browser's part of the console: it merges the server's HTML into the document, and handles input.
// All markup comes from the server's escaping templates. Logs and messages are only ever inserted as text.

const RETRY_MS = 1500;
const TYPING_MS = 150;
const TOAST_MS = 5000;
const MAX_LOG_LINES = 5000;
const MAX_LOG_LINE_LENGTH = 8192;
// eslint-disable-next-line no-control-regex -- a terminal's colour codes begin with ESC
const COLOUR_CODES = /\u001b\[[0-9;]*m/g;

/** @param {string} id of an element that is known to exist */
const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));
const app = byId('app');
const dialog = /** @type {HTMLDialogElement} */ (byId('dialog'));
const help = /** @type {HTMLDialogElement} */ (byId('help'));

// Requests

/** Moves the key out of the address bar. Unlike a cookie, local storage belongs to this port alone. */
function adoptKey() {
  const key = new URLSearchParams(location.hash.slice(1)).get('key');
  if (!key) return;
  localStorage.setItem('key', key);
  history.replaceState(null, '', location.href.split('#')[0]);
}

/** @param {string} url @param {RequestInit} options */
async function request(url, options) {
  const response = await fetch(url, { ...options, headers: { authorization: `Bearer ${localStorage.getItem('key')}` } });
  if (!response.ok) throw new Error(await response.text(), { cause: response.status });
  return response;
}

/** Yields the complete lines of each chunk. @param {Response} response @param {number} maxLength */
async function* readLines(response, maxLength) {
  if (!response.body) return;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let unfinished = '';
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = (unfinished + chunk.value).split('\n').map((line) => (line.length > maxLength ? `${line.slice(0, maxLength)}…` : line));
    unfinished = lines.pop() ?? '';
    if (lines.length > 0) yield lines;
  }
  if (unfinished) yield [unfinished];
}

const waitToRetry = () => new Promise((resolve) => setTimeout(resolve, RETRY_MS));
/** @param {unknown} error */
const describe = (error) => (error instanceof Error ? error.message : String(error));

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
  } else if (current instanceof HTMLInputElement) {
    current.checked = current.defaultChecked;
    if (current !== document.activeElement) current.value = current.defaultValue;
  }
}

// The live page

let pageStream = new AbortController();
let shownPath = location.pathname;

/** Shows the page of the current URL until the next call. */
async function followPage() {
  pageStream.abort();
  pageStream = new AbortController();
  const { signal } = pageStream;
  adoptKey();
  // A browser opens only six connections to one server, so hidden tabs release theirs.
  if (document.hidden) syncLog();
  while (!signal.aborted && !document.hidden) {
    try {
      const response = await request(`/data/page?url=${encodeURIComponent(location.pathname + location.search)}`, { signal });
      for await (const frames of readLines(response, Infinity)) showFrame(JSON.parse(frames[frames.length - 1]));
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
  const isNewPage = shownPath !== location.pathname;
  shownPath = location.pathname;
  if (isNewPage) document.getElementById('main')?.remove();
  byId('locked').hidden = true;
  byId('stopped').hidden = true;
  document.title = frame.title;
  mergeChildren(app, parse(frame.html));
  if (isNewPage) {
    byId('main').focus({ preventScroll: true });
    scrollTo(0, 0);
  }
  drawEdges();
  syncLog();
}

let typingTimer = 0;

/** @param {string} url */
function navigate(url) {
  clearTimeout(typingTimer);
  if (url !== location.href) history.pushState(null, '', url);
  followPage();
}

/** Puts the value of a filter into the URL. @param {Event} event */
function onFilter({ target, type }) {
  if (!(target instanceof HTMLInputElement || target instanceof HTMLSelectElement)) return;
  const name = target.dataset.parameter;
  const isSearch = target.type === 'search';
  if (!name || isSearch !== (type === 'input')) return;
  const isUnchecked = target instanceof HTMLInputElement && target.type === 'checkbox' && !target.checked;
  const url = new URL(location.href);
  if (target.value && !isUnchecked) url.searchParams.set(name, target.value);
  else url.searchParams.delete(name);
  url.searchParams.delete('page');
  // An object is in one namespace, so choosing another leads to the list of its kind.
  if (name === 'ns') url.pathname = url.pathname.split('/').slice(0, 3).join('/');
  if (!isSearch) return navigate(url.href);
  clearTimeout(typingTimer);
  typingTimer = setTimeout(() => {
    history.replaceState(null, '', url);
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

// Logs

let logStream = new AbortController();
let logSource = '';
let logSearch = '';

/** Starts, stops or filters the log as the page requires. A container that restarts has a new log. */
function syncLog() {
  const log = document.hidden ? null : document.getElementById('log');
  const source = log ? `${log.dataset.source} ${log.dataset.instance}` : '';
  const search = (new URLSearchParams(location.search).get('q') ?? '').toLowerCase();
  const isNewSearch = search !== logSearch;
  logSearch = search;
  if (source !== logSource) {
    logSource = source;
    logStream.abort();
    logStream = new AbortController();
    if (log) followLog(log, logStream.signal);
  } else if (log && isNewSearch) {
    const lines = [...log.children].map((line) => line.textContent ?? '');
    log.replaceChildren();
    appendLog(log, lines);
  }
}

/** @param {HTMLElement} log @param {AbortSignal} signal */
async function followLog(log, signal) {
  log.replaceChildren();
  while (!signal.aborted && log.isConnected) {
    try {
      const response = await request(log.dataset.source ?? '', { signal });
      log.replaceChildren();
      appendLog(log, []);
      for await (const lines of readLines(response, MAX_LOG_LINE_LENGTH)) appendLog(log, lines);
      if (!log.hasAttribute('data-growing')) return;
    } catch (error) {
      if (signal.aborted || !log.isConnected) return;
      byId('log-status').textContent = describe(error);
    }
    await waitToRetry();
  }
}

/** @param {HTMLElement} log @param {string[]} lines */
function appendLog(log, lines) {
  const isAtEnd = log.scrollHeight - log.scrollTop - log.clientHeight < 40;
  log.append(...lines.slice(-MAX_LOG_LINES).map(logLine));
  for (let surplus = log.childElementCount - MAX_LOG_LINES; surplus > 0; surplus--) log.firstChild?.remove();
  if (isAtEnd) log.scrollTop = log.scrollHeight;
  const matches = logSearch ? `${log.querySelectorAll('mark').length} of ` : '';
  byId('log-status').textContent = `${matches}${log.childElementCount} ${log.childElementCount === 1 ? 'line' : 'lines'}`;
}

/** @param {string} raw */
function logLine(raw) {
  const text = raw.replace(COLOUR_CODES, '');
  const line = document.createElement('div');
  const start = text.toLowerCase().indexOf(logSearch);
  line.hidden = start < 0;
  if (start < 0 || !logSearch) {
    line.textContent = text;
    return line;
  }
  const mark = document.createElement('mark');
  mark.textContent = text.slice(start, start + logSearch.length);
  line.append(text.slice(0, start), mark, text.slice(start + logSearch.length));
  return line;
}

// Actions

let dialogState = {};
let toastTimer = 0;

/** @param {string} message */
function toast(message) {
  byId('toast').textContent = message;
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => byId('toast').replaceChildren(), TOAST_MS);
}

/** Takes one step of an action. @param {object} form */
async function submit(form) {
  if (dialog.ariaBusy) return toast('Another action is still running.');
  dialog.ariaBusy = 'true';
  // What has been sent cannot be cancelled.
  const buttons = dialog.querySelectorAll('button');
  for (const button of buttons) button.disabled = true;
  try {
    const response = await request('/data/action', { method: 'POST', body: JSON.stringify(form) });
    /** @type {{done: string} | {dialog: string, form: object}} */
    const reply = await response.json();
    if ('done' in reply) {
      dialog.close();
      return toast(reply.done);
    }
    dialogState = reply.form;
    dialog.replaceChildren(parse(reply.dialog));
    if (!dialog.open) dialog.showModal();
    // Never the confirming button, which a second Enter would press.
    /** @type {HTMLElement | null} */ (dialog.querySelector('[name=input], [data-close]'))?.focus();
  } catch (error) {
    toast(`The request failed: ${describe(error)}`);
  } finally {
    dialog.ariaBusy = null;
    for (const button of buttons) button.disabled = false;
  }
}

dialog.addEventListener('submit', (event) => {
  event.preventDefault();
  const fields = Object.fromEntries(new FormData(/** @type {HTMLFormElement} */ (event.target)));
  submit({ ...dialogState, ...fields, step: event.submitter?.getAttribute('value') });
});

// It may have shown a Secret.
dialog.addEventListener('close', () => {
  if (dialog.open) return;
  dialog.replaceChildren();
  dialogState = {};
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
    if (control.hash || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
    event.preventDefault();
    control.closest('.pager')?.parentElement?.scrollIntoView();
    navigate(control.href);
  } else if (dataset.action) submit(JSON.parse(dataset.action));
  else if ('close' in dataset) control.closest('dialog')?.close();
  else if ('help' in dataset) help.showModal();
  else if ('themeToggle' in dataset) toggleTheme();
  else if (dataset.copy !== undefined) {
    navigator.clipboard.writeText(dataset.copy).then(() => toast('Copied'), (error) => toast(describe(error)));
  }
}

/** @param {number} step */
function focusRow(step) {
  const rows = [...app.querySelectorAll('a')].filter((link) => 'row' in link.dataset && link.checkVisibility());
  rows[Math.max(0, rows.findIndex((row) => row === document.activeElement) + step)]?.focus();
}

let previousKey = '';

/** @param {KeyboardEvent} event */
function onKey(event) {
  const { key, target } = event;
  if (event.ctrlKey || event.metaKey || event.altKey || dialog.open || help.open) return;
  if (target instanceof HTMLInputElement || target instanceof HTMLSelectElement) {
    if (key === 'Escape') byId('main').focus({ preventScroll: true });
    else if (target.type === 'search' && ['Enter', 'ArrowDown'].includes(key)) focusRow(1);
    else return;
    return event.preventDefault();
  }
  const section = previousKey === 'g' && [...app.querySelectorAll('a')].find((link) => link.dataset.key === key);
  previousKey = key;
  if (section) navigate(section.href);
  else if (key === '/') document.getElementById('search')?.focus();
  else if (key === 'n') document.getElementById('namespace')?.focus();
  else if (key === 'j') focusRow(1);
  else if (key === 'k') focusRow(-1);
  else if (key === '?') help.showModal();
  else return;
  event.preventDefault();
}

document.documentElement.dataset.theme = localStorage.getItem('theme') ?? '';
document.addEventListener('click', onClick);
document.addEventListener('keydown', onKey);
document.addEventListener('input', onFilter);
document.addEventListener('change', onFilter);
document.addEventListener('visibilitychange', followPage);
addEventListener('popstate', followPage);
addEventListener('resize', drawEdges);
followPage();
