// Asks the server for the state every second, and handles navigation. The address says what to show: `#lock=NAME` or `#q=TEXT`.

/** @import { State } from "./state.js" */
import { changes, clearOutcome, showEndOfStop } from "./changes.js";
import { byId, update } from "./dom.js";
import { follow, keepingPlace } from "./log.js";
import { advanceAges, ageText, duration } from "./parts.js";
import { ask, offerToken } from "./server.js";
import { details, overview } from "./views.js";

const POLL_MS = 1000;
const FIRST_ROWS = 15;

const search = /** @type {HTMLInputElement} */ (byId("search"));
const tokenInput = /** @type {HTMLInputElement} */ (byId("token"));
const main = byId("main");
const route = () => new URLSearchParams(location.hash.slice(1));

let rows = FIRST_ROWS;
let timer = 0;
/** Counts the requests, so that a late answer cannot replace a newer one. */
let requests = 0;
/** The picture that is shown. @type {{ route: URLSearchParams, takenAt: number, interval: number, stale: boolean } | null} */
let shown = null;
/** Where the user has left the overview and each search. @type {Map<string, { rows: number, top: number }>} */
const places = new Map();
/** Where to scroll once the page of a new address has been drawn. @type {number | null} */
let pendingTop = null;

async function refresh() {
  const [request, query] = [++requests, route()];
  const path = `api/state?${query}&rows=${rows}`;
  const answer = await ask("GET", path).then(({ text }) => JSON.parse(text)).catch((error) => error);
  if (request !== requests) return;
  if (!document.hidden) refreshIn(POLL_MS);
  // A pressed mouse button may be the start of a selection, which is lost if the log moves under it.
  if (main.querySelector(".log:active")) return;
  if (answer instanceof Error) showProblem(answer.message);
  else show(answer, query);
  showAge();
}

/** @param {number} ms */
function refreshIn(ms) {
  // The answer to a request in flight may be from before whatever calls for this one.
  requests++;
  clearTimeout(timer);
  timer = window.setTimeout(refresh, ms);
}

/** @param {State} state @param {URLSearchParams} query */
function show(state, query) {
  const { store, down, picture } = state;
  const lock = query.get("lock");
  document.title = lock ? `${lock} · tenure` : "tenure";
  shown = picture && { route: query, takenAt: Date.now() - picture.age, interval: picture.interval, stale: picture.stale };
  update(byId("store"), store);
  showProblem(down && `Cannot read the store: ${down}`);
  if (!picture) return update(main, !down && "Reading the store…");

  keepingPlace(() => update(main, lock ? details(picture, lock, state) : overview(picture, query.has("q"))));
  showEndOfStop(state.stop, picture);
  if (pendingTop !== null) window.scrollTo(0, pendingTop);
  pendingTop = null;
}

/** @param {string | null} problem */
function showProblem(problem) {
  update(byId("problem"), problem);
  main.classList.toggle("old", problem !== null);
}

function showAge() {
  if (!shown) return update(byId("sampled"), "");
  const age = Date.now() - shown.takenAt;
  advanceAges(age);
  update(byId("sampled"), [
    `This snapshot is ${ageText(age)} old. The store is sampled every ${duration(shown.interval)}, so shorter holds can be missed.`,
    shown.stale && " It is read from a replica, which may lag behind.",
  ]);
}

function navigate() {
  const query = route();
  const token = query.get("token");
  if (token) {
    offerToken(token);
    // A link that the user copies must not have the token.
    query.delete("token");
    history.replaceState(null, "", `#${query}`);
  }
  search.value = query.get("q") ?? "";

  if (shown && pendingTop === null && !shown.route.has("lock")) places.set(String(shown.route), { rows, top: window.scrollY });
  const place = places.get(String(query));
  rows = place?.rows ?? FIRST_ROWS;
  pendingTop = place?.top ?? 0;
  clearOutcome();
  refreshIn(0);
}

main.addEventListener("click", (event) => {
  const control = event.target instanceof Element && event.target.closest("a, button");
  if (!(control instanceof HTMLElement)) return;
  const { action, section, follow: log } = control.dataset;
  if (action === "more") {
    rows *= 4;
    refreshIn(0);
  } else if (log) {
    follow(byId(log));
    refreshIn(0);
  } else if (section) {
    event.preventDefault();
    const target = /** @type {HTMLElement} */ (main.querySelector(`section[data-key="${section}"]`));
    target.scrollIntoView();
    target.focus({ preventScroll: true });
  }
});

changes.addEventListener("change", () => refreshIn(100));

search.addEventListener("input", () => {
  const address = search.value ? `#${new URLSearchParams({ q: search.value })}` : "#";
  // The first key leaves a lock's page, to which Back must return. Later keys only refine the search.
  if (route().has("lock")) {
    history.pushState(null, "", address);
    navigate();
  } else {
    history.replaceState(null, "", address);
    refreshIn(100);
  }
});

byId("login").addEventListener("submit", async (event) => {
  event.preventDefault();
  offerToken(tokenInput.value.trim());
  update(byId("token-fault"), "");
  const answer = await ask("GET", "api/state?rows=0").catch((error) => error);
  const isRefused = answer instanceof Error && answer.cause === 401;
  update(byId("token-fault"), isRefused && "That token is wrong.");
  tokenInput.setAttribute("aria-invalid", String(isRefused));
  if (isRefused) tokenInput.select();
  refreshIn(0);
});

document.addEventListener("keydown", (event) => {
  const isBusy = document.querySelector("dialog[open]") || event.target instanceof HTMLInputElement;
  if (isBusy || event.ctrlKey || event.metaKey) return;
  if (event.key === "/") {
    event.preventDefault();
    search.focus();
  } else if (event.key === "Escape") {
    location.hash = "";
  }
});

window.addEventListener("hashchange", () => {
  navigate();
  main.focus({ preventScroll: true });
});
document.addEventListener("visibilitychange", () => refreshIn(0));
// The browser would restore the position before the page has been drawn.
history.scrollRestoration = "manual";
setInterval(showAge, POLL_MS);
navigate();
