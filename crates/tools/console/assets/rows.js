// The rows of lists: selecting them, moving between them, and the keys of their actions.

import { byId } from './common.js';

const app = byId('app');

const rowBoxes = () => [...app.querySelectorAll('input')].filter((box) => box.dataset.select);
export const selectedRows = () => rowBoxes().filter((box) => box.checked).map((box) => JSON.parse(box.dataset.select ?? ''));

export function syncSelection() {
  const all = document.getElementById('select-all');
  if (!(all instanceof HTMLInputElement)) return;
  const count = selectedRows().length;
  all.checked = count === rowBoxes().length;
  all.indeterminate = count > 0 && !all.checked;
  byId('selected').textContent = `${count} selected`;
}

/** @param {boolean} isSelected */
export function selectAll(isSelected) {
  for (const box of rowBoxes()) box.checked = isSelected;
  syncSelection();
}

app.addEventListener('change', ({ target }) => {
  if (target instanceof HTMLInputElement && target.id === 'select-all') selectAll(target.checked);
  else syncSelection();
});

const rows = () => [...app.querySelectorAll('a')].filter((link) => 'row' in link.dataset && link.checkVisibility());

/** -1 if no row has the focus. */
function currentPosition() {
  const current = document.activeElement?.closest('tr')?.querySelector('[data-row]') ?? document.activeElement;
  return rows().findIndex((row) => row === current);
}

/** Whether the arrow keys should move between rows, and not scroll. */
export const isInList = () => document.getElementById('table') !== null || currentPosition() >= 0;

/** @typedef {{row?: string, position?: number, scroll?: number}} Place a row by its link or else its position */

/** @returns {Place} */
export function currentPlace() {
  const position = currentPosition();
  return position < 0 ? { scroll: scrollY } : { row: rows()[position].href, position, scroll: scrollY };
}

/** Where to go once the next page is there. @type {Place | null} */
let awaitedPlace = null;

/** @param {Place | null} place */
export function awaitPlace(place) {
  awaitedPlace = place;
}

export function syncPlace() {
  if (!awaitedPlace) return;
  const { row, position, scroll } = awaitedPlace;
  const all = rows();
  const linked = all.find((link) => link.href === row);
  const isLoaded = byId('main').ariaBusy === 'false';
  if (!linked && !isLoaded && (row || all.length === 0)) return;

  awaitedPlace = null;
  if (scroll !== undefined) scrollTo(0, scroll);
  // A row that is gone leaves its place to the next.
  (linked ?? (position === undefined ? undefined : all.at(Math.min(position, all.length - 1))))?.focus();
}

/** Goes to a row of another page of the list. Returns whether there is such a page.
 * @param {string} relation of the pager's link @param {number} position negative from the end */
function turnPage(relation, position) {
  const link = app.querySelector(`.pager a[rel=${relation}]`);
  if (!(link instanceof HTMLElement)) return false;
  link.click();
  awaitPlace({ position });
  return true;
}

/** @param {number} step */
export function focusRow(step) {
  const position = currentPosition();
  const next = rows()[position < 0 ? 0 : position + step];
  if (next) next.focus();
  else if (step > 0) turnPage('next', 0);
  else turnPage('prev', -1);
}

/** @param {'first' | 'last'} end of the list, with all of its pages */
export function focusEnd(end) {
  const position = end === 'first' ? 0 : -1;
  if (!turnPage(end, position)) rows().at(position)?.focus();
}

/** Presses the control with this key in the current row, or on an object's page. Returns whether there is one. @param {string} key */
export function pressHotkey(key) {
  const table = document.getElementById('table');
  const scope = table ? (table.querySelector('tbody tr:focus-within') ?? table.querySelector('tbody tr:hover')) : app;
  const control = scope?.querySelector(`[data-hotkey="${CSS.escape(key)}"]`);
  if (!(control instanceof HTMLElement)) return false;
  control.click();
  return true;
}
