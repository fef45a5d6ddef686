// The screen and the keyboard of a shell. The terminal itself is emulated by the server.

import { byId, describe, readLines, request, styled, toast, waitToRetry } from './common.js';

const ESC = '\u001b';
/** @type {Record<string, string>} */
const PLAIN_KEYS = { Enter: '\r', Backspace: '\u007f', Tab: '\t', Escape: ESC, F1: `${ESC}OP`, F2: `${ESC}OQ`, F3: `${ESC}OR`, F4: `${ESC}OS` };
/** @type {Record<string, string>} */
const CURSOR_KEYS = { ArrowUp: 'A', ArrowDown: 'B', ArrowRight: 'C', ArrowLeft: 'D', Home: 'H', End: 'F' };
/** @type {Record<string, number>} */
const NUMBERED_KEYS = { Insert: 2, Delete: 3, PageUp: 5, PageDown: 6, F5: 15, F6: 17, F7: 18, F8: 19, F9: 20, F10: 21 };
const MODIFIER_KEYS = ['Control', 'Shift', 'Alt', 'Meta'];

/** @typedef {{text?: string, size?: {rows: number, columns: number}, scroll?: number}} Input */
/** @typedef {{rows: import('./common.js').Run[][], applicationCursor: boolean, bracketedPaste: boolean}} Frame */

/** What xterm sends for a key; nothing for text and for the browser's own shortcuts.
 * @param {KeyboardEvent} event @param {boolean} applicationCursor */
function encodeKey({ key, ctrlKey, altKey, shiftKey, metaKey, isComposing }, applicationCursor) {
  if (metaKey || isComposing || (shiftKey && ['Tab', 'Insert'].includes(key))) return '';

  const modifiers = Number(shiftKey) + 2 * Number(altKey) + 4 * Number(ctrlKey);
  if (key in CURSOR_KEYS) {
    if (modifiers) return `${ESC}[1;${modifiers + 1}${CURSOR_KEYS[key]}`;
    return ESC + (applicationCursor ? 'O' : '[') + CURSOR_KEYS[key];
  }
  if (key in NUMBERED_KEYS) return `${ESC}[${NUMBERED_KEYS[key]}~`;
  if (key in PLAIN_KEYS) return (altKey ? ESC : '') + PLAIN_KEYS[key];

  // Ctrl+V pastes, and Ctrl with Alt is AltGr on Windows.
  if (ctrlKey && !altKey && /^[a-uw-z@[\\\]^_ ]$/i.test(key)) return String.fromCharCode(key.charCodeAt(0) & 31);
  return altKey && !ctrlKey && /^[a-z.]$/.test(key) ? ESC + key : '';
}

class Terminal {
  stopped = new AbortController();
  screen = byId('screen');
  keyboard = /** @type {HTMLTextAreaElement} */ (byId('keyboard'));
  /** @type {Input[]} the first is being sent */
  queue = [];
  /** @type {Frame} */
  frame = { rows: [], applicationCursor: false, bracketedPaste: false };

  /** @param {HTMLElement} element */
  constructor(element) {
    this.element = element;
    this.url = element.dataset.source ?? '';

    const { signal } = this.stopped;
    element.addEventListener('keydown', (event) => this.onKey(event), { signal });
    this.keyboard.addEventListener('input', (event) => this.onText(event), { signal });
    this.keyboard.addEventListener('compositionend', (event) => this.onText(event), { signal });
    element.addEventListener('paste', (event) => this.onPaste(event), { signal });
    element.addEventListener('wheel', (event) => this.onWheel(event), { signal, passive: false });
    // Moving the focus would drop a selection, so the element itself has it until the next key.
    element.addEventListener('click', () => getSelection()?.toString() || this.keyboard.focus(), { signal });
    addEventListener('resize', () => this.resize(), { signal });

    this.keyboard.focus();
    this.resize();
    this.follow(signal);
  }

  /** @param {AbortSignal} signal */
  async follow(signal) {
    while (!signal.aborted) {
      try {
        for await (const frames of readLines(await request(this.url, { signal }))) this.draw(JSON.parse(frames[frames.length - 1]));
      } catch (error) {
        // The page itself shows that the console or the session has stopped.
        if (!signal.aborted) console.warn(error);
      }
      await waitToRetry();
    }
  }

  /** Unchanged rows stay, and so does a selection in them. @param {Frame} frame */
  draw(frame) {
    for (const [index, runs] of frame.rows.entries()) {
      const row = this.screen.children[index] ?? this.screen.appendChild(document.createElement('div'));
      if (JSON.stringify(runs) !== JSON.stringify(this.frame.rows[index])) row.replaceChildren(...runs.map(styled));
    }
    while (this.screen.childElementCount > frame.rows.length) this.screen.lastChild?.remove();
    this.frame = frame;
  }

  /** Sends one request at a time, so that keys arrive in order. @param {Input} input */
  async send(input) {
    if (this.element.hasAttribute('data-ended') && !input.scroll) return;
    const waiting = this.queue.length > 1 ? this.queue.at(-1) : undefined;
    if (waiting?.text && input.text) waiting.text += input.text;
    else this.queue.push(input);
    if (this.queue.length > 1) return;

    try {
      while (this.queue.length > 0) {
        await request(this.url, { method: 'POST', body: JSON.stringify(this.queue[0]) });
        this.queue.shift();
      }
    } catch (error) {
      // The rest of a command must not run without its beginning.
      this.queue = [];
      toast(`The input was not sent: ${describe(error)}`);
    }
  }

  resize() {
    // The hidden text area has the size of one character.
    const cell = this.keyboard.getBoundingClientRect();
    const rows = Math.floor(this.screen.clientHeight / cell.height);
    const columns = Math.floor(this.screen.clientWidth / cell.width);
    this.send({ size: { rows: Math.max(2, Math.min(rows, 200)), columns: Math.max(2, Math.min(columns, 400)) } });
  }

  /** @param {KeyboardEvent} event */
  onKey(event) {
    event.stopPropagation();
    if (event.target !== this.keyboard) {
      const isCopying = (event.ctrlKey || event.metaKey) && ['c', 'C', 'Insert'].includes(event.key) && getSelection()?.toString();
      if (isCopying || MODIFIER_KEYS.includes(event.key)) return;
      // The text or the paste of this key goes to the new focus.
      this.keyboard.focus();
    }

    const text = encodeKey(event, this.frame.applicationCursor);
    if (!text) return;
    event.preventDefault();
    this.send({ text });
  }

  /** @param {Event} event */
  onText(event) {
    if ((event instanceof InputEvent && event.isComposing) || !this.keyboard.value) return;
    this.send({ text: this.keyboard.value });
    this.keyboard.value = '';
  }

  /** @param {ClipboardEvent} event */
  onPaste(event) {
    event.preventDefault();
    // Without control characters, pasted text cannot end its own brackets.
    const text = event.clipboardData?.getData('text/plain').replace(/\r?\n/g, '\r').replace(/(?![\r\t])\p{Cc}/gu, '');
    if (text) this.send({ text: this.frame.bracketedPaste ? `${ESC}[200~${text}${ESC}[201~` : text });
  }

  /** @param {WheelEvent} event */
  onWheel(event) {
    if (event.ctrlKey || !event.deltaY) return;
    event.preventDefault();
    this.send({ scroll: -Math.sign(event.deltaY) * Math.ceil(Math.abs(event.deltaY) / this.keyboard.offsetHeight) });
  }
}

/** @type {Terminal | undefined} */
let terminal;

/** Attaches to the page's shell, if it has one. The shell keeps running without a page. */
export function syncShell() {
  const element = document.hidden ? null : document.getElementById('terminal');
  if (element && element === terminal?.element) return;
  terminal?.stopped.abort();
  terminal = element ? new Terminal(element) : undefined;
}
