// The overview's list of `tenure cron` daemons.

/** @import { Columns } from "./parts.js" */
/** @import { Machine, Picture } from "./state.js" */
import { element } from "./dom.js";
import { badge, link, relative, section, table } from "./parts.js";

const STATE_TONES = { up: "good", stopping: "info", stopped: "warn", down: "bad" };

/** @type {Columns<Machine>} */
const COLUMNS = {
  Host: (machine) => [element("strong", machine.host), element("div.muted", machine.tags.join(", "))],
  State: state,
  Application: (machine) => machine.app,
  Crontab: (machine) => [machine.file, " ", element("code.whole.muted", machine.crontab_digest)],
  Version: (machine) => machine.version,
  Started: (machine) => relative(machine.started, machine.read_at),
  Running: running,
};

/**
 * A store without daemons has no such section. If the jobs can't be read either, their section already says why.
 * @param {Picture} picture
 */
export function machinesSection({ machines, jobs }) {
  const isShown = machines.total > 0 || (machines.error !== null && jobs.error === null);
  return isShown && section("Machines", "one row per tenure cron; machines in trouble first", table(machines, COLUMNS, ""));
}

/** @param {Machine} machine */
function state(machine) {
  const isGone = machine.state === "stopped" || machine.state === "down";
  const badges = [
    badge(machine.state, isGone && machine.ephemeral ? "muted" : STATE_TONES[machine.state]),
    machine.ephemeral && badge("ephemeral"),
    machine.crontab_differs && badge(machine.crontabs_disagree ? "crontabs disagree" : "crontab differs", "warn"),
  ];
  return [element("div.badges", badges), isGone && element("div.muted", ["last seen ", relative(machine.last_heartbeat, machine.read_at)])];
}

/** @param {Machine} machine */
function running({ running: names, running_count }) {
  const unnamed = running_count - names.length;
  return [
    names.length > 0 && element("ul", names.map((name) => element("li", link(name)))),
    unnamed > 0 && element("span.muted", names.length > 0 ? `and ${unnamed} more` : `${unnamed} running`),
  ];
}
