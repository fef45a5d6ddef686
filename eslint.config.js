// CommonJS, because only `require` finds the packages in out/eslint through NODE_PATH.
const js = require('@eslint/js');
const globals = require('globals');

const browserCode = ['crates/tools/console/assets/*.js'];

module.exports = [
  js.configs.recommended,
  { ignores: browserCode, languageOptions: { globals: globals.node } },
  { files: browserCode, languageOptions: { globals: globals.browser } },
];
