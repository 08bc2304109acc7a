import js from '@eslint/js';
import globals from 'globals';

const page = 'cmd/understudyctl/internal/statuspage/*.js';

export default [
  js.configs.recommended,
  { rules: { eqeqeq: 'error', 'prefer-const': 'error' } },
  { files: [page], languageOptions: { globals: globals.browser } },
  { ignores: [page], languageOptions: { globals: globals.node } },
  // A browser test passes functions to the page.
  { files: ['test/compat/ui/*.mjs'], languageOptions: { globals: globals.browser } },
];
