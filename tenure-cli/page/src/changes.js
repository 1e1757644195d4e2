// The buttons that change a lock or a job: their dialogs, their requests, and the banner with the outcome.

/** @import { Picture, State } from "./state.js" */
import { byId, element, update } from "./dom.js";
import { localTime } from "./parts.js";
import { ask } from "./server.js";

const REASON_MAX = 200;
/** A success is only shown briefly, because the job may change again. A failure stays until it is dismissed. */
const SUCCESS_SHOWN_MS = 10_000;
/** The changes that take a while. @type {Record<string, string>} */
const WAITING_FOR = { trigger: "Waiting for a machine to start the run…", stop: "Asking the run to stop…" };

const reason = /** @type {HTMLInputElement} */ (byId("reason"));
const banner = byId("outcome");

/** Fires "change" when the server has answered a request for one. */
export const changes = new EventTarget();
/** The change that the banner is about. A stop has the `pendingFence` of its run until we know how it has ended. */
let latest = { pendingFence: "" };
let bannerTimer = 0;

/** Also drops the outcome of a change that is still in flight, which would appear on the wrong page. */
export function clearOutcome() {
  latest = { pendingFence: "" };
  update(banner, null);
}

/** @param {State["stop"]} stop @param {Picture} picture */
export function showEndOfStop(stop, picture) {
  if (stop?.fence !== latest.pendingFence) return;
  // The request stays in effect after the server has given up waiting, so the run may still end.
  const lateEnd = stop.has_given_up ? describeLateEnd(stop.fence, picture) : null;
  if (lateEnd || !stop.has_given_up) latest.pendingFence = "";
  if (lateEnd) showOutcome(lateEnd, "success");
  else showOutcome(stop.message, stop.is_stopped ? "success" : "failure");
}

/**
 * What became of the run with that fence, or `null` while it may hold the lock.
 * @param {string} fence
 * @param {Picture} picture
 */
function describeLateEnd(fence, { jobs, locks }) {
  const job = jobs.rows.at(0);
  const run = job?.last_run;
  if (!run) return null;
  if (job.fence !== fence) return "The run no longer holds the lock, and a later one has started.";
  if (run.result === "running" || locks.error || locks.rows.some((lock) => lock.holders.total > 0)) return null;
  return `The run no longer holds the lock. It is recorded as ${run.result}${run.cause ? `: ${run.cause}` : ""}.`;
}

/** @param {string} message @param {"pending" | "success" | "failure"} kind */
function showOutcome(message, kind) {
  banner.classList.toggle("bad", kind === "failure");
  update(banner, [element("span", message), kind !== "pending" && element("button", "Dismiss")]);
  clearTimeout(bannerTimer);
  if (kind === "success") bannerTimer = window.setTimeout(clearOutcome, SUCCESS_SHOWN_MS);
}

/**
 * Asks the server for a change, and shows its answer.
 * @param {string} action
 * @param {Record<string, string>} parameters
 */
async function change(action, parameters) {
  const ours = { pendingFence: "" };
  latest = ours;
  showOutcome(WAITING_FOR[action] ?? "Applying the change…", "pending");
  const answer = await ask("POST", `api/${action}?${new URLSearchParams(parameters)}`).catch((/** @type {Error} */ error) => error);
  changes.dispatchEvent(new Event("change"));
  if (latest !== ours) return;

  if (answer instanceof Error) {
    showOutcome(answer.message, "failure");
  } else {
    showOutcome(answer.text, answer.isPending ? "pending" : "success");
    if (answer.isPending) ours.pendingFence = parameters.fence;
  }
}

/**
 * Opens the dialog of that action. If the user agrees, asks for the change with the dialog's fields.
 * @param {string} action
 * @param {string} question
 * @param {Record<string, string>} parameters
 */
function confirmChange(action, question, parameters) {
  const dialog = /** @type {HTMLDialogElement} */ (byId(action));
  const form = /** @type {HTMLFormElement} */ (dialog.querySelector("form"));
  update(byId(`${action}-question`), question);
  form.reset();
  dialog.returnValue = "";
  dialog.onclose = () => {
    new FormData(form).forEach((value, name) => (parameters[name] = String(value)));
    if (dialog.returnValue === "yes") change(action, parameters);
  };
  dialog.showModal();
}

byId("main").addEventListener("click", ({ target, detail: clicks }) => {
  // The second click of a double click may hit another button, such as the Pause that has replaced Resume.
  if (!(target instanceof HTMLButtonElement) || clicks > 1) return;
  const { action, name = "", handle = "", fence = "", slot = "", since = "", who } = target.dataset;
  if (action === "break") {
    // The handle names the holder of this moment. If the lock passes on while the dialog is open, the server breaks nothing.
    confirmChange(action, `This takes the lock “${name}” away from ${who}.`, { lock: name, handle });
  } else if (action === "trigger") {
    confirmChange(action, `This runs “${name}” once, right now. It can use up a pending attempt.`, { job: name });
  } else if (action === "rerun") {
    confirmChange("trigger", `This runs “${name}” once, right now, for its slot at ${localTime(slot)}.`, { job: name, slot });
  } else if (action === "retry") {
    const effect = `This allows one more attempt at the latest slot of “${name}”, or skips the delay if one is already planned.`;
    confirmChange(action, `${effect} ${slot}`, { job: name, after: fence });
  } else if (action === "stop") {
    // The fence names the run of this moment. If the next one starts while the dialog is open, the server leaves it alone.
    confirmChange(action, `This ends the current attempt of “${name}”. Its slot gets no further attempt.`, { job: name, fence });
  } else if (action === "pause") {
    confirmChange(action, `No machine will start “${name}” while it is paused. A run in progress will continue.`, { job: name });
  } else if (action === "resume") {
    change(action, { job: name, since });
  }
});

banner.addEventListener("click", ({ target }) => {
  if (target instanceof HTMLButtonElement) clearOutcome();
});

/** @param {string} fault Why the dialog does not accept the reason; empty if it does. */
function showReasonFault(fault) {
  update(byId("reason-fault"), fault);
  reason.setAttribute("aria-invalid", String(fault !== ""));
}

byId("pause").addEventListener("submit", (event) => {
  const { length } = [...reason.value.trim()];
  if (length > 0 && length <= REASON_MAX) return;
  event.preventDefault();
  const tooLong = `The reason has ${length} characters. Shorten it to ${REASON_MAX}.`;
  showReasonFault(length > 0 ? tooLong : "Give a reason, so that others know why the job is paused.");
  reason.focus();
});
for (const type of ["input", "reset"]) byId("pause").addEventListener(type, () => showReasonFault(""));
byId("pause-cancel").addEventListener("click", () => /** @type {HTMLDialogElement} */ (byId("pause")).close());
