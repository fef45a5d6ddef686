// Shows the lines of one or several containers in the order of their times.
// Lines that have been loaded outlast their pod, its restart and a hidden tab.

import { byId, describe, readLines, request, styled, toast, waitToRetry } from './common.js';

const MAX_LINES = 5000;
const MAX_CHARACTERS = 4 << 20;
/** A runtime stores a long line in parts, each of which counts towards `tailLines`. None is shorter than this. */
const MIN_PART_CHARACTERS = 4096;
const SOURCE_COLOURS = 6;

/** @typedef {import('./common.js').Run} Run */
/** @typedef {{source: string, time: number, runs: Run[], isResumed?: boolean}} Line its time is in Unix microseconds */
/** @typedef {Line & {error?: string, notice?: string}} Message */

/** What has been loaded since the user chose a log. */
class Loaded {
  /** @type {Line[]} one for each child of the log */
  lines = [];
  characters = 0;
  /** The lines that were dropped for newer ones. */
  dropped = 0;
  /** Whether a container may have lines before those that were requested. */
  hasEarlier = false;
  /** @type {string[]} */
  sources = [];
  /** @type {Map<string, {time: number, count: number}>} each source's last time, and how many of its lines have that */
  latest = new Map();
}

let stream = new AbortController();
let streamIdentity = '';
let choiceIdentity = '';
/** @type {HTMLElement | null} */
let shownLog = null;
let loaded = new Loaded();
/** @type {Set<string>} */
let notices = new Set();
let options = readOptions();

function readOptions() {
  const query = new URLSearchParams(location.search);
  const search = (query.get('q') ?? '').toLowerCase();
  const isWhole = query.has('whole');
  return { search, isWhole, isFilteredByServer: Boolean(search) && isWhole, timestamps: query.has('timestamps'), json: query.has('json') };
}

/** @param {HTMLElement} log */
const sourceUrl = (log) => new URL(log.dataset.source ?? '', location.href);
/** @param {URL} url */
const sourcesOf = (url) => url.searchParams.get('sources')?.split(',') ?? [];

/** Starts, stops or filters the log as the page requires. A container that restarts needs a new request. */
export function syncLog() {
  const log = document.getElementById('log');
  const before = JSON.stringify([options, loaded.sources.length > 1]);
  options = readOptions();

  const query = new URLSearchParams(location.search);
  const choice = JSON.stringify([query.get('container'), query.get('mode'), options.isWhole && options.search]);
  const isNewChoice = choice !== choiceIdentity || log !== shownLog;
  if (isNewChoice) {
    loaded = new Loaded();
    log?.replaceChildren();
  }

  const identity = log && !document.hidden ? `${log.dataset.source} ${log.dataset.instance}` : '';
  if (isNewChoice || identity !== streamIdentity) {
    stream.abort();
    stream = new AbortController();
    if (log && identity) follow(log, stream.signal);
  }
  [choiceIdentity, streamIdentity, shownLog] = [choice, identity, log];

  if (log && before !== JSON.stringify([options, loaded.sources.length > 1])) {
    keepAtEnd(log, () => log.replaceChildren(...loaded.lines.map(render)));
    showStatus(log);
  }
}

/** @param {HTMLElement} log @param {AbortSignal} signal */
async function follow(log, signal) {
  const url = sourceUrl(log);
  loaded.sources = [...new Set([...loaded.lines.map((line) => line.source), ...sourcesOf(url)])];
  notices = new Set();
  showStatus(log);

  while (!signal.aborted && log.isConnected) {
    try {
      const hasFailed = await receive(log, await request(url.href, { signal }), signal);
      if (!hasFailed && !log.hasAttribute('data-growing')) return;
    } catch (error) {
      if (signal.aborted || !log.isConnected) return;
      notices.add(describe(error));
      showStatus(log);
    }
    // A log that is complete but for some containers is not read again and again.
    if (loaded.lines.length > 0 && !log.hasAttribute('data-growing')) return;
    await waitToRetry();
  }
}

/** Returns whether a source has failed. @param {HTMLElement} log @param {Response} response @param {AbortSignal} signal */
async function receive(log, response, signal) {
  notices = new Set();
  const isNew = newLineFilter(log);
  let hasFailed = false;
  for await (const texts of readLines(response)) {
    signal.throwIfAborted();
    /** @type {Message[]} */
    const messages = texts.map((text) => JSON.parse(text));
    hasFailed ||= messages.some((message) => message.error);
    for (const message of messages.filter((message) => !message.time)) notices.add(noticeOf(message));

    keepAtEnd(log, () => insert(log, messages.filter((message) => message.time && isNew(message))));
    showStatus(log);
  }
  return hasFailed;
}

/** Text without a time is the node's own, such as that it no longer has the log. @param {Message} message */
const noticeOf = ({ source, error, notice, runs }) => `${source}: ${error ?? notice ?? plainText(runs)}`;

/** For one response, which begins with lines that may have been loaded before. @param {HTMLElement} log */
function newLineFilter(log) {
  const known = structuredClone(loaded.latest);
  /** @type {Map<string, number>} */
  const counts = new Map();

  return (/** @type {Line} */ line) => {
    const before = counts.get(line.source) ?? 0;
    const count = before + 1 + Math.floor(plainText(line.runs).length / MIN_PART_CHARACTERS);
    counts.set(line.source, count);
    const last = known.get(line.source);
    if (last && (line.time < last.time || (line.time === last.time && last.count-- > 0))) return false;
    known.delete(line.source);

    if (!options.isWhole && last && before === 0) line.isResumed = true;
    if (!options.isWhole && count >= Number(log.dataset.tail)) loaded.hasEarlier = true;
    const latest = loaded.latest.get(line.source);
    loaded.latest.set(line.source, { time: line.time, count: latest?.time === line.time ? latest.count + 1 : 1 });
    return true;
  };
}

/** @param {HTMLElement} log @param {() => void} change */
function keepAtEnd(log, change) {
  const isAtEnd = log.scrollHeight - log.scrollTop - log.clientHeight < 40;
  change();
  if (isAtEnd) log.scrollTop = log.scrollHeight;
}

/** @param {HTMLElement} log @param {Line[]} added */
function insert(log, added) {
  const { lines } = loaded;
  loaded.dropped += Math.max(0, added.length - MAX_LINES);
  for (const line of added.slice(-MAX_LINES)) {
    // A container's own lines keep their order, even if its clock goes back.
    const index = lines.findLastIndex((other) => other.source === line.source || other.time <= line.time) + 1;
    log.insertBefore(render(line), index === lines.length ? null : log.children[index]);
    lines.splice(index, 0, line);
    loaded.characters += plainText(line.runs).length;
  }

  while (lines.length > MAX_LINES || loaded.characters > MAX_CHARACTERS) {
    loaded.characters -= plainText(lines.shift()?.runs ?? []).length;
    loaded.dropped += 1;
    log.firstChild?.remove();
  }
}

/** @param {number} count */
const countLines = (count) => `${count} ${count === 1 ? 'line' : 'lines'}`;
const isPartial = () => loaded.dropped > 0 || loaded.hasEarlier;

/** @param {HTMLElement} log */
function showStatus(log) {
  byId('log-status').textContent = [describeCount(log), ...notices].join(' · ');
}

/** @param {HTMLElement} log */
function describeCount(log) {
  const { length } = loaded.lines;
  if (options.isWhole) {
    const all = `${countLines(length + loaded.dropped)}${options.search ? ' found in the whole log' : ''}`;
    return loaded.dropped > 0 ? `The last ${length} of ${all}; Save has all` : all;
  }

  const hint = isPartial() ? '; Whole log starts at the beginning' : '';
  if (options.search) return `${log.querySelectorAll('div:not([hidden])').length} of the last ${countLines(length)}${hint}`;
  return `${hint ? 'The last ' : ''}${countLines(length)}${hint}`;
}

/** @param {string} text @param {string[]} classes @returns {Run} */
const run = (text, ...classes) => ({ text, style: { classes } });
/** @param {Run[]} runs */
const plainText = (runs) => runs.map(({ text }) => text).join('');

/** Keeps the digits of a number that is too long for JavaScript, such as an ID.
 * @param {string} _key @param {unknown} value @param {{source?: string}} [context] */
const keepDigits = (_key, value, context) => (typeof value === 'number' && String(value) !== context?.source ? context?.source ?? value : value);

/** A JSON object as `key=value`; any other line as it is. @param {Run[]} runs */
function readableJson(runs) {
  const text = plainText(runs);
  if (!text.startsWith('{')) return runs;
  try {
    return Object.entries(JSON.parse(text, keepDigits)).flatMap(([key, value]) => [
      run(`${key}=`, 'faint'),
      run(`${typeof value === 'string' ? value : JSON.stringify(value)} `),
    ]);
  } catch {
    return runs;
  }
}

/** A line as it is shown and saved. @param {Line} line */
function decorate({ source, time, runs }) {
  const { sources } = loaded;
  const parts = [];
  if (options.timestamps) parts.push(run(`${new Date(time / 1000).toISOString()} `, 'faint'));
  if (sources.length > 1) parts.push(run(`${source} `, `source-${sources.indexOf(source) % SOURCE_COLOURS}`));
  return [...parts, ...(options.json ? readableJson(runs) : runs)];
}

/** @param {Line} line */
function render(line) {
  const parts = decorate(line);
  const pattern = new RegExp(options.search.replace(/[^\p{L}\p{N}]/gu, (sign) => `\\u{${sign.codePointAt(0)?.toString(16)}}`), 'giu');
  const matches = options.search ? [...plainText(parts).matchAll(pattern)] : [];

  const element = document.createElement('div');
  element.hidden = Boolean(options.search) && matches.length === 0 && !options.isFilteredByServer;
  element.classList.toggle('resumed', Boolean(line.isResumed));
  let offset = 0;
  for (const part of parts) {
    const span = styled(part);
    if (matches.length > 0) span.replaceChildren(highlight(part.text, offset, matches));
    element.append(span);
    offset += part.text.length;
  }
  return element;
}

/** Marks what lies in one run of a line's matches. @param {string} text @param {number} offset @param {RegExpExecArray[]} matches */
function highlight(text, offset, matches) {
  const pieces = new DocumentFragment();
  let position = 0;
  for (const match of matches) {
    const start = Math.max(0, match.index - offset);
    const end = Math.min(text.length, match.index + match[0].length - offset);
    if (start >= end) continue;

    pieces.append(text.slice(position, start), Object.assign(document.createElement('mark'), { textContent: text.slice(start, end) }));
    position = end;
  }
  pieces.append(text.slice(position));
  return pieces;
}

/** @typedef {{parts: BlobPart[], omissions: string[]}} Saved */

/** @param {HTMLElement} log @returns {Saved} */
function shownLines(log) {
  const parts = [...log.querySelectorAll('div:not([hidden])')].map((line) => `${line.textContent}\n`);
  return { parts, omissions: isPartial() ? ['it has only the lines that are loaded'] : [] };
}

/** Reads the whole log again, since the page keeps only its end. @param {HTMLElement} log @returns {Promise<Saved>} */
async function wholeLog(log) {
  const url = sourceUrl(log);
  if (!url.searchParams.has('mode')) url.searchParams.set('mode', 'current');
  const gone = loaded.sources.filter((source) => !sourcesOf(url).includes(source));
  const omissions = new Set(gone.map((source) => `${source} is gone`));

  const lines = [];
  let size = 0;
  const reading = new AbortController();
  for await (const texts of readLines(await request(url.href, { signal: reading.signal }))) {
    for (const message of texts.map((text) => JSON.parse(text))) {
      if (!message.time) {
        omissions.add(noticeOf(message));
        continue;
      }
      const text = `${plainText(decorate(message))}\n`;
      lines.push({ time: message.time, text });
      size += text.length;
    }
    if (size < Number(log.dataset.maxSaved)) continue;
    omissions.add(sizeLimit(log));
    break;
  }
  reading.abort();

  if (loaded.sources.length > 1) lines.sort((one, other) => one.time - other.time);
  return { parts: [lines.map(({ text }) => text).join('')], omissions: [...omissions] };
}

/** @param {HTMLElement} log */
const sizeLimit = (log) => `it ends after ${Number(log.dataset.maxSaved) >> 20} MiB, and kubectl logs prints the rest`;

/** One container's log as the node has it. @param {HTMLElement} log @param {string} url @returns {Promise<Saved>} */
async function plainLog(log, url) {
  const blob = await (await request(url, {})).blob();
  return { parts: [blob], omissions: blob.size >= Number(log.dataset.maxSaved) ? [sizeLimit(log)] : [] };
}

/** Saves the log at `url`, or else the one that is shown. @param {string} name @param {string} [url] */
export async function saveLog(name, url) {
  try {
    const log = byId('log');
    // The lines of a pod that is gone cannot be read again.
    const readable = sourcesOf(sourceUrl(log)).length;
    const mustRead = options.isWhole && readable > 0 && (loaded.dropped > 0 || readable === loaded.sources.length);
    const { parts, omissions } = await (url ? plainLog(log, url) : mustRead ? wholeLog(log) : shownLines(log));

    const link = document.createElement('a');
    link.href = URL.createObjectURL(new Blob(parts, { type: 'application/octet-stream' }));
    link.download = name;
    link.click();
    URL.revokeObjectURL(link.href);
    if (omissions.length > 0) toast(`The saved log is incomplete: ${omissions.join('; ')}.`);
  } catch (error) {
    toast(`The log was not saved: ${describe(error)}`);
  }
}
