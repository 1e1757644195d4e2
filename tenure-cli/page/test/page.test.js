// The dashboard as a whole. Its store is a Redis with one leader, whose process is REDIS_PID.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer, request } from "node:http";
import { tmpdir } from "node:os";
import process from "node:process";
import { test } from "node:test";
import { TENURE, address, browser, button, faults, page, profile, runJob, screenshot, section, server, start, startJob } from "./support.js";

const { REDIS_PID } = process.env;

/**
 * Holds a lock or waits for it, until its input is closed.
 * @param {string} name
 * @param {string} purpose
 */
const run = (name, purpose) => start("run", "-v", "--ttl=1m", "--purpose", purpose, name, "--", "cat");

/** @param {import("playwright-core").Locator} locator */
const isOnScreen = (locator) =>
  locator.evaluate((node) => node.getBoundingClientRect().bottom > 0 && node.getBoundingClientRect().top < window.innerHeight);

test("the page asks for the token, and keeps it out of its address", async () => {
  await page.goto(address);
  await page.getByLabel("Token").fill("a guess");
  await button("Sign in").click();
  await page.getByText("That token is wrong.").waitFor();
  await screenshot("login");
  await page.getByLabel("Token").fill(server.event.url.split("=")[1]);
  await page.keyboard.press("Enter");
  await page.getByText("No locks have holders").waitFor();
  await page.evaluate(() => localStorage.clear());
  await page.getByLabel("Token").waitFor();
  await page.goto(server.event.url);
  await page.getByLabel("Token").waitFor({ state: "hidden" });
  assert.doesNotMatch(page.url(), /token/);
});

test("a new tab doesn't ask for the token again, and no cookie holds it", async () => {
  const tab = await profile.newPage();
  await tab.goto(address);
  await tab.getByText("No locks have holders").waitFor();
  assert.ok(await tab.getByLabel("Token").isHidden());
  assert.deepEqual(await profile.cookies(), []);
  await tab.close();
});

test("an outdated link signs out neither its own tab nor the others", async () => {
  const tab = await profile.newPage();
  try {
    await tab.goto(`${address}#token=outdated`);
    await tab.getByText(/No locks have holders|The token is missing or wrong/).waitFor();
    assert.ok(await tab.getByLabel("Token").isHidden());
  } finally {
    await tab.close();
  }
  await page.reload();
  await page.getByText("No locks have holders").waitFor();
});

test("a leader is shown with its address", () => section("Leaders").getByText("web1:80").waitFor());

test("a failed job comes first, with its exit code", async () => {
  for (const [name, code] of [["backup", 0], ["report", 3]]) {
    await runJob(`${name}`, `printf '<b>disk</b>\\tfull\\n\\033[2Jsecond line'; exit ${code}`);
  }
  await section("Jobs").getByText("exit code 3").waitFor();
  assert.deepEqual(await section("Jobs").getByRole("link").allTextContents(), ["report", "backup"]);
  // The job's history is read after its state, so it can show the failure one sample earlier.
  await page.getByRole("region").first().and(section("Jobs")).waitFor();
});

test("the keyboard retries a job, and its failure stays after the success, with its output as text", async () => {
  await section("Jobs").getByRole("link", { name: "report" }).press("Enter");
  // The locks are read before the jobs, so the failed run can still hold its lock in one sample.
  await page.getByRole("button", { name: "Retry…", disabled: false }).waitFor();
  for (const key of ["Tab", "Tab", "Enter"]) await page.keyboard.press(key);
  assert.match(await page.getByRole("dialog").innerText(), /That is the slot at .* ago\), which has failed\./);
  await screenshot("retry");
  for (const key of ["Tab", "Enter"]) await page.keyboard.press(key);
  await section("Job").getByText("retry pending").waitFor();
  assert.equal(await runJob("report", "true"), 0);
  await section("Runs").getByText("succeeded").waitFor();
  await section("Runs").getByRole("img", { name: "runs: 2, failed: 1" }).waitFor();
  assert.equal(await section("Latest failure").locator("pre").textContent(), "<b>disk</b>\tfull\nsecond line\n");
  await screenshot("job");
  await page.keyboard.press("Escape");
  await section("Jobs").getByText(/failed .* ago: exit code 3/).waitFor();
});

test("the strip says what its duration means", async () => {
  await page.goto(`${address}#lock=report`);
  await section("Runs").getByRole("img").waitFor();
  assert.match(await section("Runs").innerText(), /longest: \d/);
});

test("Cancel is the first button of each dialog, and closes it", async () => {
  for (const name of ["Retry…", "Pause…", "Run now…"]) {
    await page.getByRole("button", { name }).click();
    const first = page.getByRole("dialog").getByRole("button").first();
    assert.equal(await first.textContent(), "Cancel");
    await first.click();
    await page.getByRole("dialog").waitFor({ state: "hidden" });
  }
  await page.keyboard.press("Escape");
});

test("the keyboard pauses a job with a reason, and resumes it", async () => {
  await section("Jobs").getByRole("link", { name: "backup" }).press("Enter");
  await page.getByRole("button", { name: "Pause…" }).press("Enter");
  await page.keyboard.type(" \n");
  await page.getByRole("dialog").getByText("Give a reason").waitFor();
  await screenshot("no-reason");
  await page.keyboard.insertText("x".repeat(201));
  await page.keyboard.press("Enter");
  await page.getByRole("dialog").getByText("Shorten it to 200").waitFor();
  await page.keyboard.press("Escape");
  await page.keyboard.press("Enter");
  await page.keyboard.type("<i>new</i> disk / rack");
  await page.getByLabel("Duration").selectOption("8 hours");
  await screenshot("pause");
  await page.getByLabel("Reason").press("Enter");
  await section("Job").getByText(/^<i>new<\/i> disk \/ rackresumes in (7h|8h)/).waitFor();
  // The focus stays on the button, which now resumes.
  await page.keyboard.press("Enter");
  await page.getByText("Resumed “backup”").waitFor();
  await section("Job").getByText("paused").waitFor({ state: "detached" });
  await page.keyboard.press("Escape");
});

test("without the flags, the page offers no change and names them", async () => {
  const readOnly = await start("ui", "--listen", "127.0.0.1:0");
  const other = await browser.newPage();
  await other.goto(`${readOnly.event.url}&lock=report`);
  await other.getByText("second line").waitFor();
  assert.equal(await other.getByRole("button").count(), 0);
  assert.ok(await other.getByText("--allow-job-changes").isVisible());
  await other.goto(`${readOnly.event.url}&lock=scheduler`);
  await other.getByText("--allow-break").waitFor();
  assert.equal(await other.getByRole("button").count(), 0);
  await other.close();
  readOnly.child.kill();
});

test("the keyboard traces a blocked deploy to its holder", async () => {
  await run("cache", "warm up");
  await run("deploy", "release 41");
  await run("deploy", "release 42");
  await section("Most contended").getByText("deploy").waitFor();
  assert.deepEqual(await section("Locks").getByRole("link").allTextContents(), ["deploy", "cache"]);
  await screenshot("light");
  await page.locator("main").focus();
  await page.keyboard.type("/RELEASE 42");
  await section("Locks").getByText("cache").waitFor({ state: "detached" });
  await page.keyboard.press("Tab");
  // The focus survives a new sample.
  await page.waitForResponse(/api\/state/);
  await page.keyboard.press("Enter");
  await section("Holders").getByText("release 41").waitFor();
  await page.reload();
  await section("Waiters").getByText("release 42").waitFor();
  await page.keyboard.press("Escape");
  await section("Locks").getByText("cache").waitFor();
});

test("names and purposes stay text, and fit on a phone in the dark", async () => {
  const name = `<b>a+b</b> & "50%" #?${"x".repeat(150)}`;
  await run(name, "<i>why</i>\u202e");
  await section("Locks").getByText("<i>why</i>\\u{202e}").waitFor();
  assert.equal(await page.locator("b, i").count(), 0);
  const lane = section("Timeline").getByRole("link", { name });
  assert.equal(await lane.getAttribute("title"), name);
  assert.ok((await lane.evaluate((link) => link.clientWidth)) > 250);
  await screenshot("timeline");
  const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
  const width = () => page.evaluate(() => document.documentElement.scrollWidth);
  const light = await background();
  await page.emulateMedia({ colorScheme: "dark" });
  await page.setViewportSize({ width: 360, height: 740 });
  await screenshot("phone");
  assert.notEqual(await background(), light);
  assert.equal(await width(), 360);
  await section("Locks").getByText(name).click();
  await section("Holders").getByText("<i>why</i>").waitFor();
  assert.equal(await width(), 360);
  await page.setViewportSize({ width: 1280, height: 800 });
});

test("breaking needs a confirmation, and spares a holder that came after the question", async () => {
  const [first, second] = [await run("import", "first"), await run("import", "second")];
  await page.goto(`${address}#lock=import`);
  await section("Holders").getByText("(first)").waitFor();
  await page.getByText("Break…").click();
  // Cancel has the focus.
  await page.keyboard.press("Enter");
  await page.getByText("Break…").click();
  await screenshot("break");
  first.child.stdin.end();
  assert.equal(await first.exit, 0);
  await page.locator("main rect.ended").waitFor();
  await page.getByText("Break the hold").click();
  await page.getByText("Nothing was broken").waitFor();
  await section("Holders").getByText("(second)").waitFor();
  await page.getByText("Break…").click();
  await page.getByText("Break the hold").click();
  await page.getByText("Nobody holds this lock").waitFor();
  assert.equal(await second.exit, 76);
});

test("a fence stays on one line beside a long holder", async () => {
  await run("long", "a long purpose ".repeat(16));
  await page.goto(`${address}#lock=long`);
  const fence = section("Holders").getByText(/^\d{10,}$/);
  await fence.waitFor();
  const lines = await fence.evaluate((cell) => {
    const range = document.createRange();
    range.selectNodeContents(cell);
    return range.getClientRects().length;
  });
  assert.equal(lines, 1);
});

// Proxies differ in whether they replace the prefix with a slash or with nothing.
for (const replacement of ["/", ""]) {
  test(`behind a proxy that turns /locks into "${replacement}", the page loads, navigates and changes a job`, async () => {
    const proxy = createServer(({ url = "", method, headers }, response) => {
      if (!url.startsWith("/locks")) return void response.writeHead(404).end();
      const sent = request(address, { path: url.replace("/locks", replacement) || "/", method, headers });
      sent.on("response", (answer) => answer.pipe(response.writeHead(answer.statusCode ?? 502, answer.headers))).end();
    }).listen(0, "127.0.0.1");
    await once(proxy, "listening");
    const { port } = /** @type {import("node:net").AddressInfo} */ (proxy.address());
    const other = await browser.newPage();
    try {
      await other.goto(`http://127.0.0.1:${port}/locks#${server.event.url.split("#")[1]}&lock=deploy`, { waitUntil: "commit" });
      await other.getByText("release 41").first().waitFor();
      assert.equal(other.url(), `http://127.0.0.1:${port}/locks/#lock=deploy`);

      execFileSync(TENURE, ["jobs", "pause", "backup", `--reason=proxy ${port}`], { stdio: "pipe" });
      await other.getByRole("searchbox").fill(`proxy ${port}`);
      await other.getByRole("region", { name: "Jobs" }).getByRole("link", { name: "backup" }).click();
      await other.getByRole("button", { name: "Resume" }).click();
      await other.getByText("Resumed “backup”").waitFor();
      assert.equal(other.url(), `http://127.0.0.1:${port}/locks/#lock=backup`);
    } finally {
      await other.close();
      proxy.close();
    }
  });
}

test("a long list shows more rows on request", async () => {
  for (let number = 0; number < 16; number++) execFileSync(TENURE, ["acquire", `order-${number}`, "--for", "5m"]);
  await page.goto(`${address}#q=order`);
  await page.getByText("15 of 16").getByRole("button").click();
  await section("Locks").getByRole("link").nth(15).waitFor();
});

test("going back restores the rows and the scroll position", async () => {
  await page.setViewportSize({ width: 360, height: 740 });
  const last = section("Locks").getByRole("link").nth(15);
  await last.focus();
  assert.ok(!(await isOnScreen(page.getByRole("banner"))));
  await page.keyboard.press("Enter");
  await section("Holders").waitFor();
  assert.equal(await page.evaluate(() => window.scrollY), 0);
  await page.goBack();
  await last.waitFor();
  assert.ok(await isOnScreen(last));
});

test("on a phone, a tile leads to its section", async () => {
  await page.goto(`${address}#`);
  await section("Leaders").getByText("web1:80").waitFor();
  assert.ok(!(await isOnScreen(section("Leaders"))));
  await page.getByRole("link", { name: "Leaders" }).click();
  assert.ok(await isOnScreen(section("Leaders")));
  await page.setViewportSize({ width: 1280, height: 800 });
});

test("a line of a crontab is found by its command, and runs on request", async () => {
  const folder = mkdtempSync(`${tmpdir()}/tenure-`);
  writeFileSync(`${folder}/shop`, "@every 365d true --all secret\n");
  await start("cron", "--tz=UTC", `${folder}/shop`);
  rmSync(folder, { recursive: true });
  await page.goto(`${address}#q=--all`);
  await section("Jobs").getByRole("link", { name: "shop/true" }).click();
  await section("Job").getByText(`true --all … ${folder}/shop:1`).waitFor();
  await page.getByRole("button", { name: "Run now…" }).click();
  await page.getByRole("button", { name: "Run the job" }).click();
  await page.getByText("has started on").waitFor();
  await section("Runs").getByText("triggered").waitFor();
});

test("a slow job shows its output as text, and is stopped on request", async () => {
  const script = String.raw`printf '<img src=x onerror=alert(1)>\033[31m\377\n'; trap 'echo cleaned up; exit' TERM; sleep 600 & wait`;
  const options = ["--every=365d", "--tz=UTC", "--keep-output=all", "--warn-after=1s"];
  const running = await start("run", "-v", ...options, "import", "--", "sh", "-c", script);
  await page.goto(`${address}#lock=import`);
  await section("Job").getByText("over its limit of 1s").waitFor();
  await section("Output").getByText("<img src=x onerror=alert(1)>\ufffd").waitFor();
  await screenshot("running");
  await page.getByRole("button", { name: "Stop…" }).click();
  await page.getByRole("button", { name: "Stop the run" }).click();
  await page.getByText("Stopped “import”").waitFor();
  assert.equal(await running.exit, 143);
  await section("Latest failure").getByText("stopped by").waitFor();
  await section("Latest failure").getByText("cleaned up").waitFor();
  await page.getByRole("button", { name: "Stop…" }).waitFor({ state: "detached" });
});

test("a tablet gets tables, with a late slot marked and missed slots between the runs", async () => {
  const tick = () => execFileSync(TENURE, ["run", "--every=200ms", "--wait=1m", "tick", "--", "true"]);
  tick();
  await page.setViewportSize({ width: 768, height: 1024 });
  await page.goto(`${address}#`);
  await section("Jobs").getByRole("row", { name: "tick" }).getByText("late", { exact: true }).waitFor();
  assert.ok(await section("Jobs").getByRole("columnheader", { name: "Next slot" }).isVisible());
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 768);
  await screenshot("tablet");
  tick();
  await page.goto(`${address}#lock=tick`);
  await section("Runs").getByText("succeeded").nth(1).waitFor();
  // If the first run outlasts a slot, the missed slots have two reasons.
  assert.match((await section("Runs").locator(".badge").allTextContents()).join(), /^succeeded(,missed){1,2},succeeded$/);
  await section("Job").getByText("No machine has started the slot").waitFor();
  await page.setViewportSize({ width: 1280, height: 800 });
});

test("ages keep counting while the store is down", async () => {
  const { child } = await startJob("talker", "cat", "--keep-output=all", "--ttl=10m");
  await page.goto(`${address}#lock=talker`);
  await section("Output").waitFor();
  // The page only dates output if it has read the store shortly before, which a stalled machine can prevent.
  const dated = section("Output").getByText("The latest output arrived");
  for (let batch = 1; !(await dated.isVisible()); batch++) {
    child.stdin.write(`batch ${batch}\n`);
    await section("Output").getByText(`batch ${batch}`).waitFor();
  }

  process.kill(Number(REDIS_PID), "SIGSTOP");
  try {
    await page.getByText("Cannot read the store").waitFor();
    for (const sentence of [dated, section("Job").getByText(/ago on /)]) {
      const text = await sentence.innerText();
      await sentence.filter({ hasNotText: text }).waitFor();
    }
  } finally {
    process.kill(Number(REDIS_PID), "SIGCONT");
  }
  await page.getByText("Cannot read the store").waitFor({ state: "detached" });
});

test("in an outage the last picture stays, with its age and a warning that is always in view", async () => {
  await page.goto(`${address}#`);
  await section("Leaders").scrollIntoViewIfNeeded();
  assert.ok(!(await isOnScreen(page.getByRole("banner"))));
  process.kill(Number(REDIS_PID), "SIGSTOP");
  try {
    await page.getByText("Cannot read the store").waitFor();
    assert.ok(await isOnScreen(page.getByText("Cannot read the store")));
    await page.getByText(/This snapshot is ([2-9]|\d\d)s old/).waitFor();
    await section("Locks").getByText("release 41").waitFor();
    await screenshot("down");
  } finally {
    process.kill(Number(REDIS_PID), "SIGCONT");
  }
  await page.getByText("Cannot read the store").waitFor({ state: "detached" });
  server.child.kill();
  await page.getByText("tenure ui is not responding").waitFor();
});

test("the page had no error, and loaded nothing from elsewhere", () => assert.deepEqual(faults, []));
