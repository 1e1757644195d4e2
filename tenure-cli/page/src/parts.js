// The parts that all views use: sections, tables, links, badges, times and durations.

/** @import { Child } from "./dom.js" */
/** @import { List } from "./state.js" */
import { element, update } from "./dom.js";

/** The colour of each result. @type {Record<string, string>} */
export const TONES = { succeeded: "good", running: "info", failed: "bad", interrupted: "bad", missed: "warn" };
/** The most rows of a list that the server sends. */
const MAX_ROWS = 1000;
/** It names the browser's zone, because a schedule may have another one. */
const TIME = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "long" });

/**
 * The heading of each column, and the content of its cells.
 * @template Row
 * @typedef {Record<string, (row: Row, index: number) => Child | Child[]>} Columns
 */

/**
 * @param {string} title
 * @param {string} remark
 * @param {Child[]} content
 * @param {string} key Identifies the section from one update to the next.
 */
export function section(title, remark, content, key = title) {
  const heading = element("h2", [`${title} `, element("small.muted", remark)]);
  return element("section", [heading, ...content], { "aria-label": title, "data-key": key, tabindex: "-1" });
}

/** @template Row @param {List<Row>} list @param {Columns<Row>} columns @param {string} ifEmpty */
export function table({ rows, total, error }, columns, ifEmpty) {
  if (error) return [element("p.warn", error)];
  if (total === 0) return [element("p.muted", ifEmpty)];
  const head = element("tr", Object.keys(columns).map((label) => element("th", label, { scope: "col" })));
  const body = rows.map((row, index) => {
    const cells = Object.entries(columns).map(([label, cell]) => element("td", element("div", cell(row, index)), { "data-label": label }));
    return element("tr", cells);
  });
  const more = rows.length < MAX_ROWS ? element("button", "Show more", { "data-action": "more" }) : "(the most that a list shows)";
  return [
    element("table", [element("thead", head), element("tbody", body)]),
    total > rows.length && element("p.muted", [`${rows.length.toLocaleString()} of ${total.toLocaleString()} `, more]),
  ];
}

/** @param {string} name @param {Record<string, string>} [attributes] */
export function link(name, attributes = {}) {
  return element("a", name, { ...attributes, href: `#lock=${encodeURIComponent(name)}` });
}

/** @param {string} text @param {string} [tone] */
export function badge(text, tone = TONES[text] ?? "muted") {
  return element(`span.badge.${tone}`, text);
}

/** @param {string | null} time */
export function localTime(time) {
  return time && Date.parse(time) >= 0 ? TIME.format(Date.parse(time)) : "unknown";
}

/**
 * Both times are on the store's clock, so a wrong clock of the browser does not matter.
 * @param {string} time
 * @param {string} now
 */
export function relative(time, now) {
  const ahead = Date.parse(time) - Date.parse(now);
  return element("span.whole", ahead > 0 ? `in ${duration(ahead)}` : [age(-ahead), " ago"], { title: localTime(time) });
}

/**
 * The time since an event, which `advanceAges` keeps current while no new sample arrives.
 * @param {number} ms As of the sample.
 */
export function age(ms) {
  return element("span", ageText(ms), { "data-age": String(ms) });
}

/** @param {number} sampleAge In milliseconds. */
export function advanceAges(sampleAge) {
  for (const node of document.querySelectorAll("[data-age]")) update(node, ageText(Number(node.getAttribute("data-age")) + sampleAge));
}

/** The page only polls once a second, so a smaller age would be noise. @param {number} ms */
export function ageText(ms) {
  return duration(Math.max(1000, ms));
}

/**
 * The two largest units, as in `3m 20s`.
 * @param {number} ms
 */
export function duration(ms) {
  const amounts = [ms / 86_400_000, (ms / 3_600_000) % 24, (ms / 60_000) % 60, (ms / 1000) % 60].map(Math.floor);
  const first = amounts.findIndex((amount) => amount > 0);
  if (first < 0) return `${Math.floor(ms)}ms`;
  return [first, first + 1].filter((unit) => amounts[unit] > 0).map((unit) => amounts[unit] + "dhms"[unit]).join(" ");
}
