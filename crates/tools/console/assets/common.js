// What the scripts share: requests with the key, messages, and styled text.

const RETRY_MS = 1500;
const TOAST_MS = 5000;
const READING_MS_PER_CHARACTER = 100;

/** @param {string} id of an element that is known to exist */
export const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/** @param {string} url @param {RequestInit} options */
export async function request(url, options) {
  const response = await fetch(url, { ...options, headers: { authorization: `Bearer ${localStorage.getItem('key')}` } });
  if (!response.ok) throw new Error(await response.text(), { cause: response.status });
  return response;
}

/** Yields the complete lines of each chunk. @param {Response} response */
export async function* readLines(response) {
  if (!response.body) return;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let unfinished = '';
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = (unfinished + chunk.value).split('\n');
    unfinished = lines.pop() ?? '';
    if (lines.length > 0) yield lines;
  }
  if (unfinished) yield [unfinished];
}

export const waitToRetry = () => new Promise((resolve) => setTimeout(resolve, RETRY_MS));
/** @param {unknown} error */
export const describe = (error) => (error instanceof Error ? error.message : String(error));

let toastTimer = 0;

/** @param {string} message */
export function toast(message) {
  byId('toast').textContent = message;
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => byId('toast').replaceChildren(), Math.max(TOAST_MS, message.length * READING_MS_PER_CHARACTER));
}

/** @typedef {{text: string, style: {colour?: string, background?: string, classes: string[]}}} Run */

/** @param {Run} run */
export function styled({ text, style }) {
  const span = document.createElement('span');
  span.textContent = text;
  span.classList.add('run', ...style.classes);
  if (style.colour) span.style.setProperty('--ink', style.colour);
  if (style.background) span.style.setProperty('--paper', style.background);
  return span;
}
