// The fragment of the page's address says what the page shows, so that links and the browser's
// history work: #GROUP, #GROUP&table= for its tables, or #GROUP&table=TABLE&key=KEY&after=POSITION.

/**
 * @typedef {object} Route
 * @property {string} group empty if the address names none
 * @property {string | null} table null for the group's status, and empty for the list of its tables
 * @property {string} key the text of the search
 * @property {string[]} after where each page from the second to the current one starts
 */

/** @returns {Route} */
export function currentRoute() {
  const query = new URLSearchParams(`group=${location.hash.slice(1)}`);
  return {
    group: query.get('group') ?? '',
    table: query.get('table'),
    key: query.get('key') ?? '',
    after: query.getAll('after'),
  };
}

/**
 * link is the inverse of currentRoute.
 * @param {Partial<Route> & { group: string }} route
 * @returns {string}
 */
export function link({ group, table = null, key = '', after = [] }) {
  const fragment = `#${encodeURIComponent(group)}`;
  if (table === null) return fragment;

  const query = new URLSearchParams({ table });
  if (key) query.set('key', key);
  for (const position of after) query.append('after', position);
  return `${fragment}&${query}`;
}
