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

/** @param {number} step */
export function focusRow(step) {
  const rows = [...app.querySelectorAll('a')].filter((link) => 'row' in link.dataset && link.checkVisibility());
  const current = document.activeElement?.closest('tr')?.querySelector('[data-row]') ?? document.activeElement;
  rows[Math.max(0, rows.findIndex((row) => row === current) + step)]?.focus();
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
