// Starts `tenure ui` and Chromium for one file of tests. `tests/cli/monitoring/ui.rs` runs each file with TENURE (the
// program) and TENURE_STORE. SCREENSHOTS names a folder for pictures of the page.

import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import process from "node:process";
import { createInterface } from "node:readline";
import { after } from "node:test";
import { chromium } from "playwright-core";

export const { TENURE = "tenure" } = process.env;
const { CHROMIUM, SCREENSHOTS } = process.env;

/** @type {import("node:child_process").ChildProcess[]} */
const children = [];
const endChildren = () => children.forEach((child) => child.kill());
process.on("exit", endChildren);

/**
 * Starts tenure, and waits for its first event. A run names its store before it asks for the lock, so that event does not count.
 * @param {string[]} args
 */
export async function start(...args) {
  const child = spawn(TENURE, ["--json", ...args]);
  children.push(child);
  child.stdout.resume();
  const exit = once(child, "exit").then(([code]) => code);
  const lines = createInterface(child.stderr);
  const event = await new Promise((resolve) => {
    lines.on("line", function look(line) {
      const said = JSON.parse(line);
      if (said.event === "store") return;
      lines.off("line", look);
      resolve(said);
    });
  });
  return { child, exit, event };
}

/**
 * Starts a job, in a slot that no test outlasts.
 * @param {string} name
 * @param {string} script
 * @param {string[]} options
 */
export const startJob = (name, script, ...options) =>
  start("run", "-v", "--every=365d", "--tz=UTC", ...options, name, "--", "sh", "-c", script);

/**
 * Runs a job once, and returns its exit code.
 * @param {string} name
 * @param {string} script
 */
export const runJob = async (name, script) => (await startJob(name, script, "--keep-output")).exit;

export const server = await start("ui", "--listen", "127.0.0.1:0", "--allow-break", "--allow-job-changes");
export const address = server.event.url.split("#")[0];
export const browser = await chromium.launch({
  executablePath: CHROMIUM ?? execFileSync("which", ["chromium"], { encoding: "utf8" }).trim(),
  args: ["--disable-gpu", "--disable-quic", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"],
});
after(async () => {
  endChildren();
  await browser.close();
});

export const profile = await browser.newContext({ viewport: { width: 1280, height: 800 } });
export const page = await profile.newPage();
page.setDefaultTimeout(60_000);
/** @type {string[]} */
export const faults = [];
page.on("pageerror", (error) => faults.push(error.message));
page.on("console", (line) => line.type() === "error" && !line.text().startsWith("Failed to load") && faults.push(line.text()));
page.on("request", (sent) => sent.url().startsWith(address) || faults.push(sent.url()));

/**
 * Opens that route in a browser profile of its own, whose clock the test can advance.
 * @param {string} route
 */
export async function openWithClock(route) {
  const tab = await browser.newPage();
  tab.setDefaultTimeout(60_000);
  tab.on("pageerror", (error) => faults.push(error.message));
  await tab.clock.install();
  await tab.goto(`${server.event.url}&${route}`);
  return tab;
}

/** @param {string} name */
export const section = (name) => page.getByRole("region", { name, exact: true });
/** @param {string} name */
export const screenshot = async (name) => SCREENSHOTS && page.screenshot({ path: `${SCREENSHOTS}/${name}.png`, fullPage: true });
/** @param {string} name */
export const button = (name) => page.getByRole("button", { name });
