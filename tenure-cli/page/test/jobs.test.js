// What the page says about jobs in each state, and what it offers to do.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { test } from "node:test";
import { TENURE, address, button, faults, openWithClock, page, runJob, screenshot, section, server, start, startJob } from "./support.js";

/** @param {string} route */
const open = (route) => page.goto(`${server.event.url}&${route}`);
/** @param {string} name */
async function openJob(name) {
  await open(`lock=${name}`);
  await page.getByRole("heading", { name, exact: true }).waitFor();
}
/** @param {string[]} args */
const jobs = (...args) => execFileSync(TENURE, ["jobs", ...args], { stdio: "pipe" });
const banner = page.getByRole("status");

async function stop() {
  await button("Stop…").click();
  await button("Stop the run").click();
}

const stubborn = await startJob("stubborn", "trap '' TERM; cat", "--warn-after=1s");

test("a slow job counts as in trouble, and its badges don't touch", async () => {
  await open("");
  await page.getByRole("link", { name: /^1\s*Jobs in trouble$/ }).waitFor();
  const gap = await section("Jobs").getByText("slow", { exact: true }).evaluate((slow) => {
    const [one, next] = [slow.getBoundingClientRect(), /** @type {Element} */ (slow.nextElementSibling).getBoundingClientRect()];
    return Math.max(next.left - one.right, next.top - one.bottom);
  });
  assert.ok(gap >= 4, String(gap));
});

test("a running job offers no second run, and says how to see its output", async () => {
  await openJob("stubborn");
  await section("Output").getByText("--keep-output=all").waitFor();
  assert.deepEqual([await button("Retry…").isDisabled(), await button("Run now…").isDisabled()], [true, true]);
  await screenshot("busy");
});

test("a job that is overdue because of its own run says so", async () => {
  await start("run", "-v", "--every=200ms", "endless", "--", "cat");
  await openJob("endless");
  await section("Job").getByText("is waiting for the attempt that is still running").waitFor();
});

test("the search finds jobs by their state and their schedule", async () => {
  assert.equal(await runJob("report", "exit 3"), 3);
  const found = {
    failed: ["report"],
    overdue: ["endless"],
    late: ["endless"],
    slow: ["stubborn"],
    running: ["endless", "stubborn"],
    "200ms": ["endless"],
  };
  for (const [word, names] of Object.entries(found)) {
    await open(`q=${word}`);
    await page.reload();
    await section("Jobs").getByRole("link", { name: names[0] }).waitFor();
    assert.deepEqual(await section("Jobs").getByRole("link").allTextContents(), names, word);
  }
});

test("the stop of a job that ignores TERM ends with its outcome, which stays on that job's page", async () => {
  await openJob("stubborn");
  await stop();
  await banner.getByText("Stopped “stubborn”").waitFor();
  await stubborn.exit;
  await openJob("report");
  assert.ok(await banner.isHidden());
});

test("the stop of a frozen machine advises the page's own buttons, until the machine is back", async () => {
  const { child } = await startJob("frozen", "cat", "--ttl=10m");
  await openJob("frozen");
  await button("Stop…").waitFor();
  child.kill("SIGSTOP");
  try {
    await stop();
    await banner.getByText("the Pause button").waitFor();
    assert.doesNotMatch(await banner.innerText(), /`tenure|not stopped.*not stopped/i);
    await screenshot("frozen");
  } finally {
    child.kill("SIGCONT");
  }
  await banner.getByText("The run no longer holds the lock. It is recorded as failed: stopped by").waitFor();
});

test("a double click resumes a job once, however late its second click is", async () => {
  jobs("pause", "report", "--reason=repairs");
  await openJob("report");
  await button("Resume").hover();
  await page.mouse.down();
  await page.mouse.up();
  await button("Pause…").hover();
  await page.mouse.down({ clickCount: 2 });
  await page.mouse.up({ clickCount: 2 });
  await banner.getByText("Resumed “report”").waitFor();
  assert.ok(await page.getByRole("dialog").isHidden());
});

test("a pause that was made while the dialog was open stays", async () => {
  await button("Pause…").click();
  jobs("pause", "report", "--reason=schema migration");
  await page.getByLabel("Reason").fill("mine");
  await button("Pause the job").click();
  assert.match(await banner.getByText(/paused/i).innerText(), /has been paused in the meantime/);
  await section("Job").getByText("schema migration").waitFor();
  jobs("resume", "report");
});

test("a failed attempt says when the next one is due", async () => {
  await startJob("flaky", "exit 3", "--attempts=3", "--attempt-delay=10m");
  await openJob("flaky");
  await section("Job").getByText(/^attempt 2 of 3 is due in (10|[5-9])m/).waitFor();
  await screenshot("next-attempt");
});

test("a failed triggered run can be run again, but not retried", async () => {
  const folder = mkdtempSync(`${tmpdir()}/tenure-`);
  writeFileSync(`${folder}/shop`, "@every 365d false\n");
  await start("cron", "--tz=UTC", `${folder}/shop`);
  rmSync(folder, { recursive: true });
  await open("q=shop");
  await section("Jobs").getByRole("link", { name: "shop/false" }).click();
  await button("Run now…").click();
  await button("Run the job").click();
  await section("Job").getByText("A triggered run has no slot to retry").waitFor();
  assert.deepEqual([await button("Retry…").isDisabled(), await button("Run now…").isDisabled()], [true, false]);
});

test("a job that is waiting links to its predecessor", async () => {
  const { child } = await startJob("summary", "true", "--after=report");
  await openJob("summary");
  await section("Job").getByText("waiting for report").getByRole("link", { name: "report" }).click();
  await page.getByRole("heading", { name: "report", exact: true }).waitFor();
  child.kill();
});

test("a slot in the history is rerun with its own time", async () => {
  const folder = mkdtempSync(`${tmpdir()}/tenure-`);
  writeFileSync(`${folder}/books`, `# tenure: ledger\n30 2 1 1 * echo $TENURE_SLOT >> ${folder}/slots\n`);
  await start("cron", "--tz=UTC", `${folder}/books`);
  await open("q=ledger");
  await section("Jobs").getByRole("link", { name: "ledger" }).click();
  jobs("trigger", "ledger", "--wait", "--slot=2020-01-01T02:30:00Z");
  await button("Rerun…").click();
  await page.getByRole("dialog").getByText(/for its slot at .*20(19|20)/).waitFor();
  await button("Run the job").click();
  await banner.getByText("The rerun of “ledger” has started").waitFor();
  await section("Runs").getByRole("row").filter({ hasText: /rerun.*succeeded/ }).nth(1).waitFor();
  const token = new URLSearchParams(server.event.url.split("#")[1]).get("token");
  const headers = { Authorization: `Bearer ${token}` };
  assert.equal((await fetch(`${address}api/trigger?job=ledger&slot=`, { method: "POST", headers })).status, 400);
  assert.equal(readFileSync(`${folder}/slots`, "utf8"), "2020-01-01T02:30:00Z\n".repeat(2));
  rmSync(folder, { recursive: true });
});

test("the page of a forgotten job says that no job has its name", async () => {
  await openJob("report");
  await section("Latest failure").waitFor();
  jobs("forget", "report");
  await page.getByText("No job has this name.").waitFor();
  assert.equal(await section("Latest failure").count(), 0);
  await screenshot("unknown");
});

test("a job that keeps its output isn't advised to, although none is stored yet", async () => {
  // The job has the option, but its second attempt doesn't, so the first write never comes.
  assert.equal(await (await startJob("quiet", "exit 3", "--keep-output=all", "--attempts=2")).exit, 3);
  await startJob("quiet", "cat", "--attempts=2");
  await openJob("quiet");
  assert.doesNotMatch(await section("Output").getByText("No output is stored so far").innerText(), /--keep-output/);
});

test("a drag selects what was under the mouse when it was pressed, although output has arrived since", async () => {
  const { child } = await startJob("counter", "seq -f 'line %g' 100; read go; seq -f 'line %g' 101 200; cat", "--keep-output=all");
  await openJob("counter");
  await page.getByText("line 98").hover({ position: { x: 1, y: 5 } });
  const { x = 0, y = 0 } = (await page.getByText("line 98").boundingBox()) ?? {};
  await page.mouse.down();
  child.stdin.write("go\n");
  await page.waitForResponse(async (response) => (await response.text()).includes("line 200"));
  // The page only asks again once it has handled that answer.
  await page.waitForRequest(/api\/state/);
  await page.mouse.move(x + 200, y + 5, { steps: 4 });
  await page.mouse.up();
  await page.getByText("line 200").waitFor();
  assert.equal(await page.evaluate(() => String(getSelection()).trim()), "line 98");
});

test("a job's page opens with the newest line on the screen", async () => {
  await openJob("counter");
  for (const [width, height] of [[375, 720], [1280, 800]]) {
    await page.setViewportSize({ width, height });
    await page.reload();
    const bottom = await page.getByText("line 200").evaluate((line) => line.getBoundingClientRect().bottom);
    assert.ok(bottom <= height, `${bottom} of ${height}`);
    await screenshot(`newest-line-${width}`);
  }
});

test("the outcome of a change doesn't move the output", async () => {
  await page.getByText("line 200").waitFor();
  const top = async () => (await section("Job").boundingBox())?.y;
  const before = await top();
  await button("Pause…").click();
  await page.getByLabel("Reason").fill("repairs");
  await button("Pause the job").click();
  await banner.getByText("Paused “counter”").waitFor();
  assert.equal(await top(), before);
  await section("Job").getByText("repairs").waitFor();
  const bottom = await page.getByText("line 200").evaluate((line) => line.getBoundingClientRect().bottom);
  assert.ok(bottom <= 800, String(bottom));
  await screenshot("outcome");
});

test("a success clears itself, and a failure stays until it is dismissed", async () => {
  const tab = await openWithClock("lock=counter");
  const outcome = tab.getByRole("status");
  await tab.getByRole("button", { name: "Resume" }).click();
  await outcome.getByText("Resumed “counter”").waitFor();
  await tab.clock.fastForward("01:00");
  assert.ok(await outcome.isHidden());

  await tab.getByRole("button", { name: "Pause…" }).click();
  jobs("pause", "counter", "--reason=theirs");
  await tab.getByLabel("Reason").fill("mine");
  await tab.getByRole("button", { name: "Pause the job" }).click();
  await outcome.getByText("Nothing was changed").waitFor();
  await tab.clock.fastForward("01:00");
  await outcome.getByRole("button", { name: "Dismiss" }).click();
  assert.ok(await outcome.isHidden());
  await tab.close();
});

test("Back returns from a search to the job on whose page it was typed", async () => {
  await open("");
  await section("Jobs").getByRole("link", { name: "flaky" }).click();
  await section("Job").waitFor();
  await page.getByRole("searchbox").pressSequentially("quiet");
  await section("Jobs").getByRole("link", { name: "quiet" }).waitFor();
  await page.goBack();
  assert.match(page.url(), /#lock=flaky$/);
  await page.getByRole("heading", { name: "flaky", exact: true }).waitFor();
});

test("the page had no error", () => assert.deepEqual(faults, []));
