// The page with very long lists and output, and in a hidden tab. The store has 1,050 locks named `order-N`.

import assert from "node:assert/strict";
import { test } from "node:test";
import { button, faults, openWithClock, page, section, server, startJob } from "./support.js";

/** Whether the line's box is scrolled to it. @param {import("playwright-core").Locator} line */
const isInView = (line) =>
  line.evaluate((node) => {
    const box = /** @type {Element} */ (node.closest("pre")).getBoundingClientRect();
    const { top, bottom } = node.getBoundingClientRect();
    return top >= box.top && bottom <= box.bottom;
  });

test("Show more leads to a thousand rows, and the search finds the rest", async () => {
  await page.goto(server.event.url);
  const locks = section("Locks");
  for (const rows of [15, 60, 240, 960]) await locks.getByText(`${rows} of 1,050`).getByText("Show more").click();
  await locks.getByText("1,000 of 1,050 (the most that a list shows)").waitFor();
  assert.deepEqual([await locks.locator("tbody tr").count(), await locks.locator("button").count()], [1000, 0]);

  assert.equal(await locks.getByText("order-1049").count(), 0);
  await page.getByRole("searchbox").fill("order-1049");
  await locks.getByText("order-1049").waitFor();
});

test("a box that is being read stops growing after 10,000 lines, and catches up at the end", async () => {
  const { child } = await startJob("flood", "cat", "--keep-output=all");
  const box = page.locator(".log");
  /** Each batch fits into the stored tail. @param {string} name */
  const print = (name) => child.stdin.write(`${".\n".repeat(5999)}${name}\n`);
  const line = (/** @type {string} */ name) => box.locator(`:scope > :text-is("${name}")`);
  const lineCount = () => box.evaluate((node) => node.childElementCount);

  await page.goto(`${server.event.url}&lock=flood`);
  print("first");
  await line("first").waitFor();
  await box.evaluate((node) => (node.scrollTop = 100));
  print("second");
  await line("second").waitFor();

  print("third");
  await page.waitForResponse(async (response) => (await response.text()).includes('"third"'));
  // The page only asks again once it has handled that answer.
  await page.waitForRequest(/api\/state/);
  assert.deepEqual([await lineCount(), await box.evaluate((node) => node.scrollTop)], [12_000, 100]);

  await button("Jump to the end").click();
  await line("third").waitFor();
  assert.ok(await isInView(line("third")));
  assert.ok((await lineCount()) < 10_000);
  await page.goto("about:blank");
});

test("a hidden tab stops polling, and follows the output again when it returns", async () => {
  const { child } = await startJob("away", "seq 100; cat", "--keep-output=all");
  const tab = await openWithClock("lock=away");
  await tab.locator(".log").waitFor();
  // A headless browser never hides a tab.
  const setHidden = (/** @type {boolean} */ value) =>
    tab.evaluate((isHidden) => {
      Object.defineProperty(document, "hidden", { value: isHidden, configurable: true });
      document.dispatchEvent(new Event("visibilitychange"));
    }, value);

  await setHidden(true);
  // A second viewer shows when the server has the new output, and that it was there to be fetched.
  await page.goto(`${server.event.url}&lock=away`);
  for (const text of ["just hidden", "still hidden"]) {
    child.stdin.write(`${"more\n".repeat(50)}${text}\n`);
    await page.getByText(text).waitFor();
  }
  let requests = 0;
  tab.on("request", () => requests++);
  await tab.clock.runFor("01:00");
  assert.deepEqual([requests, await tab.getByText("still hidden").count()], [0, 0]);

  await setHidden(false);
  assert.ok(await isInView(tab.getByText("still hidden")));
  child.stdin.write("back again\n");
  assert.ok(await isInView(tab.getByText("back again")));
  await tab.close();
});

test("the page had no error", () => assert.deepEqual(faults, []));
