// Turns a picture of the store into elements: the overview, and the page of one lock.

/** @import { Child } from "./dom.js" */
/** @import { Entry, Hold, Job, List, Lock, Picture, Run } from "./state.js" */
import { element } from "./dom.js";

/** The most rows of a list that the server sends. */
const MAX_ROWS = 1000;

/** @param {Picture} picture @param {boolean} isSearch */
export function overview(picture, isSearch) {
  const noLocks = isSearch ? "No lock matches." : "No lock is held or waited for.";
  const noJobs = isSearch ? "No job matches." : "No job has run yet. Start one with: tenure run --every 1h NAME -- COMMAND";
  return [
    totals(picture),
    section("Locks", "most waiters first", table(picture.locks, LOCK_COLUMNS, noLocks)),
    section("Jobs", "failed and overdue first", table(picture.jobs, JOB_COLUMNS, noJobs)),
    element("div.pair", [timeline(picture), contended(picture)]),
    picture.leaders.total > 0 && section("Leaders", "", table(picture.leaders, LEADER_COLUMNS, "")),
  ];
}

/** @param {Picture} picture @param {string} name @param {boolean} canBreak */
export function details(picture, name, canBreak) {
  const lock = picture.locks.rows.at(0);
  const error = picture.locks.error ?? lock?.unreadable ?? null;
  const { holders, waiters } = lock && !error ? lock : { holders: { total: 0, rows: [], error }, waiters: null };
  /** @param {Entry} holder */
  const button = ({ handle, who, fence }) =>
    fence && element("button.bad", "Break…", { "data-lock": name, "data-handle": handle, "data-who": who });
  const columns = canBreak ? { ...HOLDER_COLUMNS, Action: button } : HOLDER_COLUMNS;
  return [
    element("div", [
      element("a", "← All locks and jobs", { href: "#" }),
      element("h2.title", name),
      lock && element("p.muted", [lock.kind, lock.address && ` at ${lock.address}`]),
    ]),
    picture.jobs.total > 0 && section("Job", "", table(picture.jobs, JOB_COLUMNS, "")),
    section("Holders", "", table(holders, columns, "Nobody holds this lock.")),
    waiters && section("Waiters", "in the order of the queue", table(waiters, WAITER_COLUMNS, "Nobody waits.")),
    timeline(picture),
  ];
}

/**
 * The heading of each column, and the content of its cells.
 * @template Row
 * @typedef {Record<string, (row: Row, index: number) => Child | Child[]>} Columns
 */

/** @type {Columns<Lock>} */
const LOCK_COLUMNS = {
  Lock: (lock) => link(lock.name),
  Kind: (lock) => lock.kind,
  "Held by": (lock) => (lock.unreadable ? element("span.bad", lock.unreadable) : entries("ul", lock.holders)),
  Waiting: (lock) => entries("ol.warn", lock.waiters),
};

/** @type {Columns<Lock>} */
const LEADER_COLUMNS = {
  Election: (lock) => link(lock.name),
  Leader: (lock) => entries("ul", lock.holders),
  Address: (lock) => lock.address,
  Candidates: (lock) => entries("ol", lock.waiters),
};

/** @type {Columns<Entry>} */
const HOLDER_COLUMNS = {
  Holder: (holder) => holder.who,
  Since: (holder) => localTime(holder.since),
  "Held for": (holder) => holder.age !== null && duration(holder.age),
  Expires: (holder) => (holder.expires_in === null ? "never" : `in ${duration(holder.expires_in)} unless renewed`),
  Fence: (holder) => holder.fence,
};

/** @type {Columns<Entry>} */
const WAITER_COLUMNS = {
  Waiter: (waiter, index) => `${index + 1}. ${waiter.who}`,
  Since: (waiter) => localTime(waiter.since),
  "Waiting for": (waiter) => waiter.age !== null && duration(waiter.age),
};

/** @type {Columns<Job>} */
const JOB_COLUMNS = {
  Job: (job) => link(job.name),
  State: jobState,
  Schedule: (job) => job.schedule,
  "Last run": (job) => job.unreadable ?? (job.last_run && lastRun(job.last_run, job.read_at)),
  "Last success": (job) => (job.last_success ? relative(job.last_success, job.read_at) : !job.unreadable && "never"),
  "Next slot": (job) => job.next_slot && relative(job.next_slot, job.read_at),
};

/** @param {Job} job */
function jobState(job) {
  const result = job.unreadable ? "unreadable" : (job.last_run?.result ?? "not run yet");
  const calm = result === "succeeded" && !job.overdue ? "good" : "muted";
  const tone = job.failed || job.unreadable ? "bad" : calm;
  return [job.overdue && element("span.badge.warn", "overdue"), " ", element(`span.badge.${tone}`, result)];
}

/** @param {Run} run @param {string} now */
function lastRun(run, now) {
  const cause = run.error ?? (run.exit_code ? `exit code ${run.exit_code}` : null);
  return [
    relative(run.started, now),
    ` on ${run.host}`,
    run.duration_ms !== null && `, took ${duration(run.duration_ms)}`,
    run.attempts > 1 && `, attempt ${run.attempt} of ${run.attempts}`,
    cause && element("div.bad", cause),
  ];
}

/** @param {Picture} picture */
function totals({ totals: { held, waiters, leaders, troubled }, locks, jobs }) {
  /** @param {string} label @param {number} number @param {List<unknown>} source @param {string} tone */
  const total = (label, number, source, tone = "") =>
    element("li", [
      element(number > 0 ? `strong${tone}` : "strong", source.error ? "?" : number.toLocaleString()),
      element("span.muted", label),
    ]);
  return element("ul.totals", [
    total("Locks held", held, locks),
    total("Waiting", waiters, locks, ".warn"),
    total("Leaders", leaders, locks),
    total("Jobs failed or overdue", troubled, jobs, ".bad"),
  ]);
}

/** @param {Picture} picture */
function timeline(picture) {
  const starts = picture.timeline.flatMap(({ holds }) => holds.map((hold) => hold.held + (hold.ended ?? 0)));
  const span = Math.max(...starts) < 60_000 ? 60_000 : picture.window;
  const lanes = picture.timeline.map(({ name, holds }) => {
    const bars = holds.map((hold) => bar(hold, span));
    return element("div.lane", [link(name), element("svg", bars, { role: "img", "aria-label": `holds: ${holds.length}` })]);
  });
  const marks = [element("small", `${duration(span)} earlier`), element("small", "last sample")];
  const axis = element("div.lane", [element("span"), element("div.spread.muted", marks)]);
  const content = lanes.length > 0 ? [...lanes, axis] : [element("p.muted", "No sample has shown a hold.")];
  return section("Timeline", "one bar for each hold; pale ones have ended", content);
}

/** @param {Hold} hold @param {number} span */
function bar({ who, held, ended }, span) {
  const right = 100 - (100 * (ended ?? 0)) / span;
  // The shortest hold stays visible.
  const width = Math.max(0.4, Math.min(right, (100 * held) / span));
  const title = element("title", `${who}, for at least ${duration(held)}`);
  return element(ended === null ? "rect" : "rect.ended", title, { x: `${right - width}%`, width: `${width}%`, height: "100%" });
}

/** @param {Picture} picture */
function contended(picture) {
  const rows = picture.contended.map(({ name, waited }, _, [most]) =>
    element("div", [
      element("div.spread", [link(name), element("span.muted", `${duration(waited)} of waiting`)]),
      element("svg.share", element("rect", [], { width: `${(100 * waited) / (most.waited || 1)}%`, height: "100%" })),
    ]),
  );
  const content = rows.length > 0 ? rows : [element("p.muted", "No sample has shown a waiter.")];
  return section("Most contended", `last ${duration(picture.window)}`, content);
}

/** @param {string} title @param {string} remark @param {Child[]} content */
function section(title, remark, content) {
  return element("section", [element("h2", [`${title} `, element("small.muted", remark)]), ...content], { "aria-label": title });
}

/** @template Row @param {List<Row>} list @param {Columns<Row>} columns @param {string} ifEmpty */
function table({ rows, total, error }, columns, ifEmpty) {
  if (error) return [element("p.warn", error)];
  if (total === 0) return [element("p.muted", ifEmpty)];
  const head = element("tr", Object.keys(columns).map((label) => element("th", label, { scope: "col" })));
  const body = rows.map((row, index) => {
    const cells = Object.entries(columns).map(([label, cell]) => element("td", element("div", cell(row, index)), { "data-label": label }));
    return element("tr", cells);
  });
  const more = rows.length < MAX_ROWS && element("button", "Show more", { "data-more": "" });
  return [
    element("table", [element("thead", head), element("tbody", body)]),
    total > rows.length && element("p.muted", [`${rows.length.toLocaleString()} of ${total.toLocaleString()} `, more]),
  ];
}

/** @param {string} tag @param {List<Entry>} list */
function entries(tag, { rows, total }) {
  const items = rows.map(({ who, age }) => element("li", [who, " ", age !== null && element("span.time.muted", `for ${duration(age)}`)]));
  return [total > 0 && element(tag, items), total > rows.length && element("span.muted", `and ${total - rows.length} more`)];
}

/** @param {string} name */
function link(name) {
  return element("a", name, { href: `#lock=${encodeURIComponent(name)}` });
}

/** @param {string | null} time */
function localTime(time) {
  return time ? new Date(time).toLocaleString() : "unknown";
}

/**
 * Both times are on the store's clock, so a wrong clock of the browser does not matter.
 * @param {string} time
 * @param {string} now
 */
function relative(time, now) {
  const ahead = Date.parse(time) - Date.parse(now);
  return element("span.time", ahead > 0 ? `in ${duration(ahead)}` : `${duration(-ahead)} ago`, { title: localTime(time) });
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
