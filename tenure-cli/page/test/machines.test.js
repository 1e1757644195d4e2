// What the page says about `tenure cron` daemons.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { after, test } from "node:test";
import { TENURE, faults, page, screenshot, section, server, start } from "./support.js";

const MARKUP = "<img src=x onerror=alert(1)>";
const folder = mkdtempSync(`${tmpdir()}/tenure-`);
after(() => rmSync(folder, { recursive: true }));
const machines = section("Machines");
const noTrouble = page.getByRole("link", { name: /^0\s*Machines in trouble$/ });

test("a store without daemons has no list of machines", async () => {
  await page.goto(server.event.url);
  await section("Jobs").waitFor();
  assert.equal(await machines.count(), 0);
});

test("a daemon is listed, and found by its tag", async () => {
  writeFileSync(`${folder}/${MARKUP}`, "@yearly true\n");
  await start("cron", "--app=shop", "--tag=database", `${folder}/${MARKUP}`);
  await machines.getByText("up", { exact: true }).waitFor();
  await machines.getByText(MARKUP).waitFor();

  await page.getByRole("searchbox").fill("no such tag");
  await machines.waitFor({ state: "detached" });
  await page.getByRole("searchbox").fill("database");
  await machines.getByText("shop", { exact: true }).waitFor();
});

test("machines in trouble stand out, and their texts stay text", async () => {
  // The test's daemons all have the same host name, so the other hosts are added to the server's answer.
  await page.route("**/api/state*", async (route) => {
    const json = await (await route.fetch()).json();
    const [real] = json.picture.machines.rows;
    const rows = [
      { ...real, host: MARKUP, tags: [MARKUP], state: "down" },
      { ...real, host: "web2", crontab_differs: true, running: ["report"], running_count: 3 },
      { ...real, host: "web3", crontab_differs: true, crontabs_disagree: true },
    ];
    json.picture.machines = { total: rows.length, rows, error: null };
    json.picture.troubled_machines = rows.length;
    await route.fulfill({ json });
  });
  await page.getByRole("searchbox").fill("");
  await page.getByRole("link", { name: /^3\s*Machines in trouble$/ }).waitFor();
  for (const text of ["last seen", "crontab differs", "crontabs disagree", "and 2 more"]) await machines.getByText(text).waitFor();
  assert.equal(await machines.getByText(MARKUP, { exact: true }).count(), 2);
  assert.equal(await machines.locator("img").count(), 0);
  await screenshot("machines");
  await page.unrouteAll({ behavior: "wait" });
});

test("an ephemeral machine shows its last run while it drains, and is no trouble once it's gone", async () => {
  const wait = `until test -e ${folder}/end || ! test -e ${folder}; do sleep 0.05; done`;
  writeFileSync(`${folder}/pod`, `CRON_TZ=UTC\n# tenure: ship --each-host\n@every 365d ${wait}\n`);
  const { child, exit } = await start("cron", "--app=pod", "--ephemeral", "--grace=1h", `${folder}/pod`);
  const row = machines.getByRole("row").filter({ hasText: "ephemeral" });
  const job = await section("Jobs").getByRole("link", { name: "ship@" }).innerText();
  execFileSync(TENURE, ["jobs", "retry", job], { stdio: "pipe" });
  await row.getByRole("link", { name: job }).waitFor();

  child.kill();
  await row.getByText("stopping", { exact: true }).waitFor();
  assert.ok(await row.getByRole("link", { name: job }).isVisible());
  assert.ok(await noTrouble.isVisible());
  await screenshot("draining");

  // A paused job keeps its machine on the list.
  execFileSync(TENURE, ["jobs", "pause", job, "--reason=keep"], { stdio: "pipe" });
  writeFileSync(`${folder}/end`, "");
  assert.equal(await exit, 0);
  await row.locator(".badge.muted").getByText("stopped").waitFor();
  assert.equal(await row.getByRole("link").count(), 0);
  assert.ok(await noTrouble.isVisible());
});

test("the page had no error", () => assert.deepEqual(faults, []));
