// The sections with the output of a job's runs. Each run has its own, so that the next run never replaces what is being read.

/** @import { History, Output } from "./state.js" */
import { element } from "./dom.js";
import { LogBox } from "./log.js";
import { age, ageText, badge, localTime, relative, section } from "./parts.js";

/** After a longer time between two reads, we can't tell when the new output was stored. */
const MAX_READ_GAP_MS = 10_000;
const NO_OUTPUT = "Its command may redirect its output, or buffer it, as Python does in a pipe.";
const KEEP_FAILURE_ADVICE = "With --keep-output, tenure cron and tenure run store the end of a failed run's output.";
const KEEP_ALL_ADVICE = "With --keep-output=all, tenure cron and tenure run store it while the job runs.";

/** What the page has seen of one run. */
class RunView {
  /** The last line and its position. A progress bar changes the output without making it longer. */
  lastLine = "";
  /** When the output was last read, on the store's clock. */
  readAt = 0;
  /** When we first saw that line. */
  changedAt = 0;
  /** Whether we saw it arrive. Otherwise it may be much older. */
  sawChange = false;

  /** @param {Output} output */
  constructor(output) {
    this.output = output;
    this.box = new LogBox(output.fence);
  }

  /** @param {Output} output @param {number} readAt */
  add(output, readAt) {
    this.output = output;
    const lastLine = output.log ? JSON.stringify(output.log.lines.slice(-1)) : this.lastLine;
    if (output.log) this.box.add(output.log);
    if (lastLine !== this.lastLine) {
      this.lastLine = lastLine;
      this.changedAt = readAt;
      this.sawChange = readAt - this.readAt <= MAX_READ_GAP_MS;
    }
    this.readAt = readAt;
  }
}

/** The job whose page was drawn last, and its runs by their fence. @type {{ name: string, views: Map<string, RunView> }} */
let shown = { name: "", views: new Map() };

/**
 * The newest run is first.
 * @param {string} name
 * @param {History | null} history
 * @param {string} now
 */
export function outputSections(name, history, now) {
  // The server has no history of a job that was forgotten, whose output must not come back.
  if (name !== shown.name || !history) shown = { name, views: new Map() };
  const { views } = shown;
  if (history?.outputs) merge(views, history.outputs, Date.parse(history.read_at));

  const newestFirst = [...views.values()].sort((one, other) => Number(BigInt(other.output.fence) - BigInt(one.output.fence)));
  return newestFirst.map((view, index) => {
    const { fence, run, is_latest_failure } = view.output;
    if (!view.box.kind && !is_latest_failure && run.result !== "running") return null;
    const title = is_latest_failure ? "Latest failure" : index === 0 ? "Output" : "Earlier output";
    const result = run.cause ? element("strong.bad", run.cause) : badge(run.result);
    const origin = element("p", [result, ` on ${run.host}, in the run started at ${localTime(run.started)}`]);
    return section(title, "", [origin, ...content(view, now)], fence);
  });
}

/** @param {Map<string, RunView>} views @param {Output[]} outputs @param {number} readAt */
function merge(views, outputs, readAt) {
  for (const [fence, view] of views) {
    if (outputs.some((output) => output.fence === fence)) continue;
    // The store has dropped this run, which stays until its reader is done. We may never have seen how it ended.
    const { run } = view.output;
    view.output = { ...view.output, is_latest_failure: false, run: { ...run, result: run.result === "running" ? "ended" : run.result } };
    if (!view.box.isBeingRead || outputs.length === 0) views.delete(fence);
  }
  for (const output of outputs) {
    const view = views.get(output.fence) ?? new RunView(output);
    view.add(output, readAt);
    views.set(output.fence, view);
  }
}

/** @param {RunView} view @param {string} now */
function content(view, now) {
  const { box, output } = view;
  const isRunning = output.run.result === "running";
  if (!box.kind) return [element("p.muted", whyNotStored(output))];
  if (box.lines.length === 0) return [element("p.muted", `It has printed no output. ${NO_OUTPUT}`)];
  return [box.render(output.run.cause !== null), element("p.muted", isRunning ? liveAge(view, now) : finalAge(view, now))];
}

/** @param {Output} output */
function whyNotStored({ run, lacks_option }) {
  if (run.result === "running") return `No output is stored so far. ${lacks_option ? KEEP_ALL_ADVICE : "The first write comes after 5 s."}`;
  return `No output is stored. ${lacks_option ? KEEP_FAILURE_ADVICE : "The run may have died before its first write."}`;
}

/**
 * The store keeps no time with the output, so its age counts from when the page first saw it.
 * @param {RunView} view
 * @param {string} now
 */
function liveAge({ readAt, changedAt, sawChange }, now) {
  const when = sawChange
    ? ["The latest output arrived ", age(Date.parse(now) - changedAt), " ago."]
    : [`No new output for at least ${ageText(readAt - changedAt)}.`];
  return [...when, " A run stores new output about every 5 s (up to 20 s on etcd)."];
}

/** @param {RunView} view @param {string} now */
function finalAge({ box, output: { run } }, now) {
  const ended = run.duration_ms !== null && new Date(Date.parse(run.started) + run.duration_ms).toJSON();
  return [
    ...(ended ? ["The run ended ", relative(ended, now), ". "] : []),
    box.kind === "partial" && "It may have printed more than it stored.",
  ];
}
