// The box with a run's output. Like a CI log, it opens at the end and follows new lines while the reader is there.
// It keeps the lines that the store has trimmed, so nothing moves under a reader who has scrolled back or selected text.

/** @import { Line, Log } from "./state.js" */
import { element, printable } from "./dom.js";

/** A box that follows keeps this many lines. */
const KEPT_LINES = 2000;
/** A box that is being read can't drop lines, so it stops adding them at this many. */
const MAX_LINES = 10_000;
/** Scroll positions are fractional, so the end is never reached exactly. */
const END_SLACK_PX = 4;

/** The boxes that were last scrolled to their end. A resize moves the end away, which mustn't count as scrolling back. */
const following = new WeakSet();

export class LogBox {
  /** @type {Line[]} */
  lines = [];
  /** @type {Log["kind"] | null} */
  kind = null;

  /** @param {string} fence Identifies the run. */
  constructor(fence) {
    this.id = `log-${fence}`;
  }

  /** Whether the reader has scrolled back or selected text. */
  get isBeingRead() {
    const box = document.getElementById(this.id);
    return box !== null && isBeingRead(box);
  }

  /** @param {Log} log The tail that the store has now. */
  add({ kind, lines }) {
    // The positions in an excerpt don't count from the start of the output, so the two kinds can't be mixed.
    if (kind === "excerpt" && this.kind !== null && this.kind !== "excerpt") return;
    if (this.kind === "excerpt") this.lines = [];
    if (this.isBeingRead && this.lines.length >= MAX_LINES) return;

    const [first] = lines;
    // The tail usually starts in the middle of a line. We keep our own copy of that line, unless it has changed since.
    const isOlder = (/** @type {Line} */ line) => line.start < first.start && (line.end <= first.start || line.end === first.end);
    const older = first ? this.lines.filter(isOlder) : this.lines;
    const knownUntil = older.at(-1)?.end ?? 0;
    const all = [...older, ...lines.filter((line) => line.end > knownUntil)];
    this.lines = this.isBeingRead ? all : all.slice(-Math.max(KEPT_LINES, lines.length));
    this.kind = kind;
  }

  /** @param {boolean} hasFailed */
  render(hasFailed) {
    const box = element(hasFailed ? "pre.log.failed" : "pre.log", [], { id: this.id, tabindex: "0", role: "group", "aria-label": "Output" });
    let shownUntil = 0;
    for (const { start, end, text } of this.lines) {
      if (start > shownUntil) box.append(gap(shownUntil, start));
      const line = element("span", [], { "data-key": String(start) });
      line.append(text.replace(/[^\t]+/g, printable), "\n");
      box.append(line);
      shownUntil = end;
    }
    const jump = element("button", "Jump to the end", { "data-follow": this.id });
    return element("div.log-frame", [box, this.isBeingRead && jump], { "data-key": this.id });
  }
}

/** @param {number} start @param {number} end */
function gap(start, end) {
  return element("span.gap.muted", `… ${(end - start).toLocaleString()} bytes are not shown …`, { "data-key": `gap-${end}` });
}

const boxes = () => [...document.querySelectorAll(".log")];

/** @param {Element} box */
function isBeingRead(box) {
  return hasSelection(box) || !isAtEnd(box);
}

/** @param {Element} box */
function hasSelection(box) {
  const selection = getSelection();
  return selection !== null && !selection.isCollapsed && selection.containsNode(box, true);
}

/** @param {Element} box */
function isAtEnd(box) {
  return box.scrollHeight - box.clientHeight - box.scrollTop <= END_SLACK_PX;
}

/** @param {Element} box */
function scrollToEnd(box) {
  box.scrollTop = box.scrollHeight;
  following.add(box);
}

/**
 * Calls `draw`, which updates the page. A box that is being read stays where it is on the screen, and the others follow.
 * @param {() => void} draw
 */
export function keepingPlace(draw) {
  const beingRead = boxes().filter(isBeingRead);
  // An error is at the end, so its reader has no reason to scroll.
  const candidates = [...beingRead, ...document.querySelectorAll(".log.failed:is(:hover, :focus)")];
  const anchor = candidates.find(isOnScreen);
  const top = anchor?.getBoundingClientRect().top ?? 0;

  draw();

  for (const box of boxes()) {
    if (!beingRead.includes(box)) scrollToEnd(box);
    else if (hasSelection(box)) following.delete(box);
  }
  if (anchor?.isConnected) window.scrollBy(0, anchor.getBoundingClientRect().top - top);
}

/** @param {Element} box */
function isOnScreen(box) {
  const { top, bottom } = box.getBoundingClientRect();
  return bottom > 0 && top < window.innerHeight;
}

/** @param {HTMLElement} box */
export function follow(box) {
  getSelection()?.removeAllRanges();
  scrollToEnd(box);
  box.focus({ preventScroll: true });
}

/** @param {Event} event */
function noteScroll({ target }) {
  if (!(target instanceof Element)) return;
  if (isAtEnd(target)) following.add(target);
  else following.delete(target);
}

// Scroll events don't bubble.
document.addEventListener("scroll", noteScroll, { capture: true });
// The browser fires this before any scroll event that the resize causes.
window.addEventListener("resize", () => {
  for (const box of boxes()) if (following.has(box)) scrollToEnd(box);
});
