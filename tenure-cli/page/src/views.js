// Turns a picture of the store into elements: the overview, and the page of one lock or job.

/** @import { Columns } from "./parts.js" */
/** @import { Entry, Hold, List, Lock, Picture, State } from "./state.js" */
import { element, printable } from "./dom.js";
import { JOB_COLUMNS, jobSections } from "./jobs.js";
import { machinesSection } from "./machines.js";
import { duration, link, localTime, section, table } from "./parts.js";

const NO_MATCHING_JOBS = "No matching jobs. Of a job's output, the search only covers the last lines of its latest failure.";

/** @param {Picture} picture @param {boolean} isSearch */
export function overview(picture, isSearch) {
  const noLocks = isSearch ? "No matching locks." : "No locks have holders or waiters.";
  const noJobs = isSearch ? NO_MATCHING_JOBS : "No job has run yet. Start one with: tenure run --every 1h NAME -- COMMAND";
  const locks = section("Locks", "most waiters first", table(picture.locks, LOCK_COLUMNS, noLocks));
  const jobs = section("Jobs", "jobs in trouble first, then paused, then those that have failed before", table(picture.jobs, JOB_COLUMNS, noJobs));
  const machines = machinesSection(picture);
  const hasTrouble = picture.totals.troubled + picture.troubled_machines > 0;
  return [
    !isSearch && totals(picture),
    ...(hasTrouble ? [jobs, machines, locks] : [locks, jobs, machines]),
    element("div.pair", [timeline(picture), contended(picture)]),
    picture.leaders.total > 0 && section("Leaders", "", table(picture.leaders, LEADER_COLUMNS, "")),
  ];
}

/** @param {Picture} picture @param {string} name @param {State} state */
export function details(picture, name, { can_break, can_change_jobs, pattern }) {
  const job = picture.jobs.rows.at(0);
  const lock = picture.locks.rows.at(0);
  const error = picture.locks.error ?? lock?.unreadable ?? null;
  const { holders, waiters } = lock && !error ? lock : { holders: { total: 0, rows: [], error }, waiters: null };
  /** @param {Entry} holder */
  const button = ({ handle, who, fence }) =>
    fence && element("button.bad", "Break…", { "data-action": "break", "data-name": name, "data-handle": handle, "data-who": who });
  const columns = can_break ? { ...HOLDER_COLUMNS, Action: button } : HOLDER_COLUMNS;
  const breakAdvice = can_break || holders.total === 0 ? "" : "to break a hold from here, start tenure ui with --allow-break";
  const noJob = pattern === "*" ? "No job has this name." : `No job that matches “${pattern}” has this name.`;
  return [
    element("div", [
      element("a", "← All locks and jobs", { href: "#" }),
      element("h2.title", name),
      // A job holds its lock only during a run, and the line would move the buttons.
      lock && !job && element("p.muted", [lock.kind, lock.address && ` at ${lock.address}`]),
      !lock && !job && element("p.warn", picture.jobs.error ?? `${noJob} A lock is only listed while it has holders or waiters.`),
    ]),
    ...(job ? jobSections(job, picture, can_change_jobs) : []),
    section("Holders", breakAdvice, table(holders, columns, "Nobody holds this lock.")),
    waiters && section("Waiters", "in queue order", table(waiters, WAITER_COLUMNS, "Nobody is waiting.")),
    timeline(picture),
  ];
}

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
  "Fencing token": (holder) => holder.fence && element("span.whole", holder.fence),
};

/** @type {Columns<Entry>} */
const WAITER_COLUMNS = {
  Waiter: (waiter, index) => `${index + 1}. ${waiter.who}`,
  Since: (waiter) => localTime(waiter.since),
  "Waiting for": (waiter) => waiter.age !== null && duration(waiter.age),
};

/** @param {Picture} picture */
function totals({ totals: { held, waiters, leaders, troubled }, locks, jobs, machines, troubled_machines }) {
  /** @param {string} label @param {number} number @param {"Locks" | "Leaders" | "Jobs" | "Machines"} target @param {string} tone */
  const total = (label, number, target, tone = "") => {
    const { error } = { Locks: locks, Leaders: locks, Jobs: jobs, Machines: machines }[target];
    const content = [element(number > 0 ? `strong${tone}` : "strong", error ? "?" : number.toLocaleString()), element("span.muted", label)];
    const hasSection = target !== "Leaders" || number > 0;
    return element("li", hasSection ? element("a", content, { href: "#", "data-section": target }) : element("div", content));
  };
  return element("ul.totals", [
    total("Locks held", held, "Locks"),
    total("Waiting", waiters, "Locks", ".warn"),
    total("Leaders", leaders, "Leaders"),
    total("Jobs in trouble", troubled, "Jobs", ".bad"),
    machines.total > 0 && total("Machines in trouble", troubled_machines, "Machines", ".bad"),
  ]);
}

/** @param {Picture} picture */
function timeline(picture) {
  const starts = picture.timeline.flatMap(({ holds }) => holds.map((hold) => hold.held + (hold.ended ?? 0)));
  const span = Math.max(...starts) < 60_000 ? 60_000 : picture.window;
  const lanes = picture.timeline.map(({ name, holds }) => {
    const bars = holds.map((hold) => bar(hold, span));
    return [link(name, { title: printable(name) }), element("svg", bars, { role: "img", "aria-label": `holds: ${holds.length}` })];
  });
  const marks = [element("small", `${duration(span)} earlier`), element("small", "last sample")];
  const axis = [element("span"), element("div.spread.muted", marks)];
  const content = lanes.length > 0 ? [element("div.lanes", [...lanes, axis].flat())] : [element("p.muted", "No holds seen in the samples.")];
  return section("Timeline", "one bar per hold; faded bars have ended", content);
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
  const content = rows.length > 0 ? rows : [element("p.muted", "No waiters seen in the samples.")];
  return section("Most contended", `sampled for ${duration(picture.sampled)} of the last ${duration(picture.window)}`, content);
}

/** @param {string} tag @param {List<Entry>} list */
function entries(tag, { rows, total }) {
  const items = rows.map(({ who, age }) => element("li", [who, " ", age !== null && element("span.whole.muted", `for ${duration(age)}`)]));
  return [total > 0 && element(tag, items), total > rows.length && element("span.muted", `and ${total - rows.length} more`)];
}
