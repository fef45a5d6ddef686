// Turns the text area of a dialog into an editor with YAML colours, line numbers and indentation.

import { createEditor, defaultKeymap, editHistory, editorCommands } from './vendor/prism-code-editor.js';

/** All of the text is coloured again at each key. */
const MAX_COLOURED_CHARACTERS = 128 << 10;

/** @param {HTMLElement} dialog */
export function mountEditor(dialog) {
  const plain = dialog.querySelector('textarea');
  if (!plain?.parentElement) return;

  const options = { language: plain.value.length > MAX_COLOURED_CHARACTERS ? 'text' : 'yaml', value: plain.value, tabSize: 2 };
  const { textarea } = createEditor(plain.parentElement, options, editorCommands(defaultKeymap, []), editHistory());
  Object.assign(textarea, { name: plain.name, ariaLabel: plain.ariaLabel });
  plain.remove();
}
