// Jobs: their row in the overview, and the history and the actions on the page of one job.

/** @import { Columns } from "./parts.js" */
/** @import { Bar, Gap, History, Job, Pause, Picture, Run } from "./state.js" */
import { element } from "./dom.js";
import { outputSections } from "./outputs.js";
import { TONES, badge, duration, link, localTime, relative, section, table } from "./parts.js";

/** A strip has room for this many runs, so that the bars of all jobs line up. */
const PLACES = 20;
const READ_ONLY_ADVICE = "To run, stop, retry or pause jobs from here, start tenure ui with --allow-job-changes.";

/** @type {Columns<Job>} */
const STATE_COLUMNS = {
  State: state,
  "Last run": (job) => job.unreadable ?? (job.last_run && [...lastRun(job.last_run, job.read_at), failure(job)]),
  "Last success": (job) => (job.last_success ? relative(job.last_success, job.read_at) : !job.unreadable && "never"),
  "Next slot": nextSlot,
};

/** @type {Columns<Job>} */
export const JOB_COLUMNS = {
  Job: (job) => [link(job.name), origin(job), element("div.muted", job.schedule)],
  State: state,
  Runs: (job) => job.strip.length > 0 && [strip("svg.strip", job.strip), element("small.muted", range(job.strip))],
  ...STATE_COLUMNS,
};

/** @type {Columns<Run | Gap>} */
const HISTORY_COLUMNS = {
  Slot: (row) => ("slot" in row ? runSlot(row) : gapSlots(row)),
  Result: (row) => badge(row.result),
  Attempt: (row) => "slot" in row && !row.triggered && `${row.attempt} of ${Math.max(row.attempt, row.attempts)}`,
  Machine: (row) => "slot" in row && row.host,
  Started: (row) => "slot" in row && time(row.started),
  Took: (row) => "slot" in row && row.duration_ms !== null && duration(row.duration_ms),
  Cause: (row) => row.cause && element(`span.${TONES[row.result] ?? "muted"}`, row.cause),
};

/**
 * The sections of a job's own page.
 * @param {Job} job
 * @param {Picture} picture
 * @param {boolean} canChange
 */
export function jobSections(job, { history, latest_slot, locks }, canChange) {
  const times = durations(job.strip);
  const longest = times.length > 0 && `longest: ${duration(Math.max(...times))}`;
  const ends = [element("small", "older"), element("small", longest), element("small", "latest")];
  const isLocked = locks.rows.some((lock) => lock.holders.total > 0);
  // The processes of a killed command can keep the lock after its run has been recorded as failed.
  const isBusy = job.last_run?.result === "running" || (job.last_run?.result === "failed" && isLocked);
  return [
    section("Job", job.schedule, [
      origin(job),
      ...table({ rows: [job], total: 1, error: null }, STATE_COLUMNS, ""),
      job.overdue && !job.blocked && element("p.bad", whyOverdue(job, isLocked)),
      !job.unreadable && (canChange ? actions(job, describeSlot(latest_slot, job), isBusy) : element("p.muted", READ_ONLY_ADVICE)),
    ]),
    ...outputSections(job.name, history, job.read_at),
    Boolean(job.last_run || history?.gaps.length) &&
      section("Runs", "taller bars are longer runs; failures extend below the baseline", [
        ...(job.strip.length > 0 ? [strip("svg.strip.large", job.strip), element("div.spread.muted", ends)] : []),
        ...(history ? historyTable(history, canChange && !job.paused && !isBusy && job.name) : [element("p.muted", "Loading history…")]),
      ]),
  ];
}

/** @param {Job} job @param {boolean} isLocked */
function whyOverdue({ next_slot, last_run: run, waiting_for }, isLocked) {
  const slot = `slot at ${localTime(next_slot)}`;
  if (waiting_for) return `The ${slot} has not started, and the job is waiting for “${waiting_for}”.`;
  if (run?.result === "running") return `The ${slot} is waiting for the attempt that is still running on ${run.host}.`;
  if (isLocked) return `The ${slot} is waiting for the job's lock, whose holder is listed below.`;
  return `No machine has started the ${slot}, or any later one.`;
}

/** @param {History} history @param {string | false} rerunnable The job's name, if its slots can be rerun right now. */
function historyTable({ runs, gaps }, rerunnable) {
  /** @type {(Run | Gap)[]} */
  const rows = [...runs.rows];
  for (const gap of [...gaps].reverse()) rows.splice(gap.newer_runs, 0, gap);
  const columns = rerunnable ? { ...HISTORY_COLUMNS, Action: (/** @type {Run | Gap} */ row) => rerunButton(rerunnable, row) } : HISTORY_COLUMNS;
  return table({ rows, total: rows.length, error: runs.error }, columns, "");
}

/** For a gap, this reruns its last slot. @param {string} name @param {Run | Gap} row */
function rerunButton(name, row) {
  if ("slot" in row && row.triggered && !row.rerun) return null;
  return element("button", "Rerun…", { "data-action": "rerun", "data-name": name, "data-slot": "slot" in row ? row.slot : row.last });
}

/** @param {Run} run */
function runSlot({ slot, triggered, rerun }) {
  if (rerun) return [time(slot), " ", badge("rerun", "info")];
  return triggered ? badge("triggered", "info") : time(slot);
}

/** @param {Gap} gap */
function gapSlots({ first, last, slots }) {
  return [time(first), slots !== 1 && element("div.muted", [`${slots?.toLocaleString() ?? "many"} slots, up to `, time(last)])];
}

/** @param {string} when */
function time(when) {
  return element("span.time", localTime(when));
}

/** @param {Job} job */
function origin({ source }) {
  return source && element("div", [element("code", source.command), " ", element("small.muted.place", `${source.file}:${source.line}`)]);
}

/** @param {Job} job */
function nextSlot({ next_slot, spread_ms, paused, overdue, late, read_at }) {
  if (!next_slot || paused) return null;
  const start = new Date(Date.parse(next_slot) + spread_ms).toISOString();
  return [relative(start, read_at), " ", late && badge("late", overdue ? "bad" : "warn")];
}

/**
 * Says which slot a retry runs, and whether it has run before.
 * @param {string | null} slot
 * @param {Job} job
 */
function describeSlot(slot, { last_run: run, read_at }) {
  if (!slot) return "That is the latest scheduled time, however old it is, and even if it has succeeded.";
  const age = duration(Math.max(0, Date.parse(read_at) - Date.parse(slot)));
  const result = run?.result === "succeeded" ? "has already succeeded" : "has failed";
  const other = run?.triggered && run.started > slot ? "may have already run" : "has never run";
  return `That is the slot at ${localTime(slot)} (${age} ago), which ${run?.slot === slot ? result : other}.`;
}

/**
 * A change that the server would refuse is disabled rather than hidden, so that the other buttons don't move.
 * @param {Job} job
 * @param {string} slot
 * @param {boolean} isBusy
 */
function actions({ name, paused, fence, last_run: run }, slot, isBusy) {
  const data = { "data-name": name, "data-fence": fence ?? "", "data-slot": slot, "data-since": paused?.since ?? "" };
  /** @param {string} label @param {string} action @param {string | false} refusal */
  const button = (label, action, refusal = false) =>
    element("button", label, { "data-action": action, ...data, ...(refusal && { disabled: "", title: refusal }) });
  const busy = isBusy && "The job can't be started again until this run has ended.";
  const noRetry = busy || (Boolean(run?.triggered && !run.rerun && run.cause) && "A triggered run has no slot to retry. Run the job again instead.");
  return element(
    "div.actions",
    [
      button("Retry…", "retry", noRetry),
      ...(paused ? [button("Resume", "resume")] : [button("Pause…", "pause"), button("Run now…", "trigger", busy)]),
      isBusy && button("Stop…", "stop"),
      noRetry && element("small.muted", noRetry),
    ],
    { "data-key": "actions" },
  );
}

/** @param {Job} job */
function state(job) {
  const result = job.unreadable ? "unreadable" : (job.last_run?.result ?? "not run yet");
  const isPast = result === "succeeded" && (job.overdue || job.paused);
  return [
    element("div.badges", [
      job.paused && badge("paused", "warn"),
      job.overdue && badge(job.blocked ? "blocked" : "overdue", "warn"),
      job.waiting_for && badge("waiting", "info"),
      job.slow && badge("slow", "warn"),
      job.keeps_missing_slots && badge("missing slots", "warn"),
      job.conflicting_apps.length + job.duplicates.length > 0 && badge("name conflict", "warn"),
      badge(result, job.unreadable ? "bad" : isPast ? "muted" : undefined),
    ]),
    job.waiting_for && element("div.info", ["waiting for ", link(job.waiting_for)]),
    job.slow && element("div.warn", `over its limit of ${duration(job.last_run?.warn_after_ms ?? 0)}`),
    job.last_run?.stop_requested_by && element("div.warn", `stop requested by ${job.last_run.stop_requested_by}`),
    job.conflicting_apps.length > 0 && element("div.warn", `scheduled by both ${job.conflicting_apps.join(" and ")}`),
    job.duplicates.length > 0 && element("div.warn", `the same line also runs as ${job.duplicates.join(" and ")}`),
    job.retry_pending ? element("div.info", "retry pending") : nextAttempt(job),
    job.blocked && element("div.warn", "its last run used a clock set in the future"),
    job.paused && pause(job.paused, job.read_at),
  ];
}

/** @param {Job} job */
function nextAttempt({ next_attempt, last_run: run, paused, read_at }) {
  if (!next_attempt || !run || paused) return null;
  const verb = Date.parse(next_attempt) > Date.parse(read_at) ? "is" : "was";
  return element("div.info", [`attempt ${run.attempt + 1} of ${run.attempts} ${verb} due `, relative(next_attempt, read_at)]);
}

/** @param {Pause} pause @param {string} now */
function pause({ reason, until }, now) {
  return element("div.warn", [reason, until && element("div.muted", ["resumes ", relative(until, now)])]);
}

/** @param {Run} run @param {string} now */
function lastRun(run, now) {
  return [
    relative(run.started, now),
    ` on ${run.host}`,
    run.duration_ms !== null && `, took ${duration(run.duration_ms)}`,
    run.triggered ? (run.rerun ? ", rerun" : ", triggered") : run.attempts > 1 && `, attempt ${run.attempt} of ${Math.max(run.attempt, run.attempts)}`,
  ];
}

/**
 * The cause of the latest failure, also if a later run has succeeded.
 * @param {Job} job
 */
function failure({ last_failure: run, last_run, read_at }) {
  if (!run) return null;
  if (run.started === last_run?.started) return element("div.bad", run.cause);
  return element("div.muted", ["failed ", relative(run.started, read_at), ": ", element("span.bad", run.cause)]);
}

/** @param {string} result */
function hasFailed(result) {
  return TONES[result] === "bad";
}

/**
 * One bar for each run, whose height shows its duration. All bars of a colour are one path, so that a thousand rows stay cheap.
 * @param {string} selector
 * @param {Bar[]} bars
 */
function strip(selector, bars) {
  const longest = Math.max(1, ...bars.map(([, ms]) => ms ?? 0));
  const shapes = bars.map(([result, ms], index) => {
    // The shortest run stays visible, and a failure stands out by more than its colour: it reaches below the line.
    const top = 15 - (ms === null ? 8 : 2 + (13 * ms) / longest);
    return { tone: TONES[result], path: `M${5 * (index - bars.length)} ${top.toFixed(1)}h4V${hasFailed(result) ? 20 : 15}h-4z` };
  });
  for (let place = bars.length + 1; place <= PLACES; place++) shapes.push({ tone: "empty", path: `M${-5 * place} 14h4v1h-4z` });
  const paths = ["empty", "good", "info", "bad"].map((tone) =>
    element(`path.${tone}`, [], { d: shapes.map((shape) => (shape.tone === tone ? shape.path : "")).join("") }),
  );
  const width = 5 * Math.max(PLACES, bars.length);
  const label = `runs: ${bars.length}, failed: ${bars.filter(([result]) => hasFailed(result)).length}`;
  return element(selector, paths, { viewBox: `${-width} 0 ${width} 20`, preserveAspectRatio: "none", role: "img", "aria-label": label });
}

/**
 * The shortest and the longest duration.
 * @param {Bar[]} bars
 */
function range(bars) {
  const times = durations(bars);
  return times.length > 0 && [...new Set([Math.min(...times), Math.max(...times)].map(duration))].join(" to ");
}

/** @param {Bar[]} bars */
function durations(bars) {
  return bars.flatMap(([, ms]) => ms ?? []);
}
