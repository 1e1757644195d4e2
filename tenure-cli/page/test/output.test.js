// Watches one job's output as it's printed. The store keeps the last TAIL_BYTES of it.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import process from "node:process";
import { test } from "node:test";
import { TENURE, button, faults, page, screenshot, section, server, startJob } from "./support.js";

const TAIL_BYTES = Number(process.env.TAIL_BYTES);
/** Each batch of lines fills about two thirds of the tail, so each update trims the batch before it. */
const BATCH = 40;
const PADDING = ".".repeat(Math.floor(TAIL_BYTES / 60) - "line 000 \n".length);

/** Prints its input, and fails when that ends. */
const startExport = () => startJob("export", "cat; exit 3", "--keep-output=all");
let run = await startExport();
let printed = 0;

/** @param {number} number */
const label = (number) => `line ${String(number).padStart(3, "0")} `;
/** @param {number} number */
const line = (number) => page.getByText(label(number));

/** Prints that many lines in one write, and waits until the page has them. */
async function print(count = BATCH) {
  run.child.stdin.write(Array.from({ length: count }, () => `${label(++printed)}${PADDING}\n`).join(""));
  await line(printed).waitFor();
}

/** The distance from the top of its box to the line, and whether the box shows it. @param {number} number */
const placeOf = (number) =>
  line(number).evaluate((node) => {
    const box = /** @type {Element} */ (node.closest("pre")).getBoundingClientRect();
    const { top, bottom } = node.getBoundingClientRect();
    return { top: Math.round(top - box.top), isVisible: top >= box.top && bottom <= box.bottom };
  });

/** @param {number} first @param {number} last */
async function select(first, last) {
  const ends = [await line(first).elementHandle(), await line(last).elementHandle()];
  await page.evaluate(([from, to]) => getSelection()?.setBaseAndExtent(from?.firstChild ?? document, 0, to?.firstChild ?? document, 8), ends);
}

const selection = () => page.evaluate(() => String(getSelection()));

/** Returns once the page has handled the resize. @param {number} width @param {number} height */
async function resize(width, height) {
  await page.setViewportSize({ width, height });
  await page.waitForFunction((wanted) => innerHeight === wanted, height);
  await nextFrame();
}

const nextFrame = () => page.evaluate(() => new Promise(requestAnimationFrame));

test("the box opens at the end, follows new lines, and shows their age", async () => {
  const first = print();
  await page.goto(`${server.event.url}&lock=export`);
  await first;
  await page.reload();
  assert.deepEqual([(await placeOf(1)).isVisible, (await placeOf(printed)).isVisible], [false, true]);
  await section("Output").getByText("No new output for at least").waitFor();
  await print();
  assert.ok((await placeOf(printed)).isVisible);
  await section("Output").getByText(/(output arrived|output for at least) ([2-9]|\d\d)s/).waitFor();
  await screenshot(`follow-${TAIL_BYTES}`);
});

test("a reader who has scrolled back keeps their place while the store trims it, and can follow again", async () => {
  await line(30).evaluate((node) => node.scrollIntoView({ block: "center" }));
  const place = await placeOf(30);
  await print();
  assert.doesNotMatch(execFileSync(TENURE, ["jobs", "logs", "export"], { encoding: "utf8", stdio: "pipe" }), /line 030/);
  assert.deepEqual(await placeOf(30), { ...place, isVisible: true });
  const numbers = (await section("Output").locator("pre").innerText()).trim().split("\n").map((text) => text.slice(0, 9));
  assert.deepEqual(numbers, Array.from({ length: printed }, (_, index) => label(index + 1)));
  await screenshot(`scrolled-${TAIL_BYTES}`);
  await button("Jump to the end").click();
  assert.ok((await placeOf(printed)).isVisible);
});

test("a selection at the end stays, and output that was never stored is marked", async () => {
  const last = printed;
  await select(last - 2, last);
  const [selected, place] = [await selection(), await placeOf(last)];
  assert.equal(selected, `${label(last - 2)}${PADDING}\n${label(last - 1)}${PADDING}\n${label(last).trim()}`);
  await print(2 * BATCH);
  assert.deepEqual([await selection(), await placeOf(last)], [selected, place]);
  await page.getByText("bytes are not shown").waitFor();
});

test("the selection and its place on the screen outlast the run's failure, the next run, and that one's failure", async () => {
  const selected = await selection();
  const reading = line(3 * BATCH);
  const top = async () => Math.round((await reading.boundingBox())?.y ?? NaN);
  const before = await top();
  const assertUnmoved = async () => {
    assert.equal(await selection(), selected);
    // A page scrolls by whole pixels, so each section that comes or goes can leave a fraction. Allow half a line.
    assert.ok(Math.abs((await top()) - before) <= 9, `from ${before} to ${await top()}`);
  };

  run.child.stdin.end();
  assert.equal(await run.exit, 3);
  await section("Latest failure").getByText("The run ended").waitFor();
  assert.equal(await selection(), selected);

  execFileSync(TENURE, ["jobs", "retry", "export"], { stdio: "pipe" });
  run = await startExport();
  await print();
  await assertUnmoved();
  assert.ok((await placeOf(printed)).isVisible);
  await screenshot(`next-run-${TAIL_BYTES}`);

  run.child.stdin.end("10%\r50%\r\x1b[K100%\n\x1b[1;31mdisk\x1b[0m <b>full</b>\n");
  await section("Latest failure").getByText("disk <b>full</b>").waitFor();
  await assertUnmoved();
  assert.match((await section("Latest failure").locator("pre").textContent()) ?? "", /\.\n100%\ndisk <b>full<\/b>\n$/);
});

test("a run that the store has dropped leaves the page once its reader is done", async () => {
  await section("Earlier output").getByRole("button", { name: "Jump to the end" }).click();
  await section("Earlier output").waitFor({ state: "detached" });
});

test("on a phone, a failure opens at its error", async () => {
  await page.setViewportSize({ width: 360, height: 740 });
  await page.reload();
  assert.ok((await placeOf(printed)).isVisible);
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 360);
  await screenshot(`failure-phone-${TAIL_BYTES}`);
});

test("a line that outgrows the tail is not repeated", async () => {
  const { child } = await startJob("dots", "cat", "--keep-output=all");
  await page.goto(`${server.event.url}&lock=dots`);
  for (const word of ["first", "second"]) {
    child.stdin.write(".".repeat(0.6 * TAIL_BYTES) + word);
    await section("Output").getByText(`.${word}`).waitFor();
  }
  assert.deepEqual((await section("Output").locator("pre").textContent())?.match(/first|second/g), ["first", "second"]);
});

test("a resize neither stops the box from following nor moves a reader to the end", async () => {
  await resize(1280, 800);
  run = await startJob("resized", "cat", "--keep-output=all");
  await page.goto(`${server.event.url}&lock=resized`);
  await print();
  await resize(700, 500);
  assert.ok((await placeOf(printed)).isVisible);
  await print();
  assert.ok((await placeOf(printed)).isVisible);

  await line(printed - BATCH).evaluate((node) => node.scrollIntoView({ block: "center" }));
  await nextFrame();
  await resize(700, 450);
  assert.ok((await placeOf(printed - BATCH)).isVisible);
});

test("the page had no error", () => assert.deepEqual(faults, []));
