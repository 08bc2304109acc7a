/** @type {(n: number) => string} */
export const number = (n) => Math.round(n).toLocaleString();

/** @type {(n: number, singular: string, plural: string) => string} */
export const count = (n, singular, plural) => `${number(n)} ${n === 1 ? singular : plural}`;

/** @type {(ns: number) => string} */
export const duration = (ns) => (ns < 1e9 ? `${number(ns / 1e6)} ms` : `${(ns / 1e9).toFixed(1)} s`);

/**
 * @param {number} bytes
 * @returns {string}
 */
export function size(bytes) {
  if (bytes < 2 ** 10) return `${bytes} B`;
  if (bytes < 2 ** 20) return `${number(bytes / 2 ** 10)} KiB`;
  return `${(bytes / 2 ** 20).toFixed(1)} MiB`;
}

/**
 * clockTime omits the date if that is today.
 * @param {string | number} at
 * @returns {string}
 */
export function clockTime(at) {
  const date = new Date(at);
  if (Number.isNaN(date.getTime())) return String(at); // a timer may be due after the year 9999
  return date.toDateString() === new Date().toDateString() ? date.toLocaleTimeString() : date.toLocaleString();
}

/** @type {(error: unknown) => string} */
export const errorText = (error) => (error instanceof Error ? error.message : String(error));
