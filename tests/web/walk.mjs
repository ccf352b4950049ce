// Walks through the web UI as a user would. tests/tests/cluster/web/browser.rs prepares the cluster, and passes the
// expected values as JSON.

import assert from "node:assert/strict";
import { settled, withPage } from "./browser.mjs";

const given = JSON.parse(process.argv[2]);

await withPage(given.chromium, given.url, async (page) => {
  const link = (name) => page.getByRole("link", { name, exact: true }).first();
  const button = (name) => page.getByRole("button", { name, exact: true }).first();
  const card = (title) => page.locator(".card", { has: page.getByRole("heading", { name: title, exact: true }) });
  const sees = (where, text) => where.getByText(text, { exact: true }).first().waitFor();

  async function rows(where) {
    await where.locator("tbody").waitFor();
    return where.locator("tbody tr").evaluateAll((all) => all.map((row) => [...row.cells].map((td) => td.textContent)));
  }

  async function assertFitsPhone() {
    await settled(page);
    await page.setViewportSize({ width: 360, height: 700 });
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 360, page.url());
    await page.setViewportSize({ width: 1280, height: 700 });
  }

  async function signIn(token) {
    await page.getByLabel("Token").fill(` ${token} `);
    await page.keyboard.press("Enter");
    await button("Sign out").waitFor();
  }

  async function search(selector, text) {
    await link("Recordings").click();
    await page.getByLabel("Selector").waitFor();
    await page.keyboard.press("/");
    await page.keyboard.type(selector);
    await page.keyboard.press("Tab");
    await page.keyboard.type(text);
    // The address changes before the page does, so wait until the unfiltered list is gone.
    const unfiltered = await page.locator(".search").elementHandle();
    await page.keyboard.press("Enter");
    await page.waitForFunction((list) => !list.isConnected, unfiltered);
    assert.match(page.url(), /\?/);
    await settled(page);
  }

  async function assertFinding({ values, instruction, place, debug }) {
    const [[, ...shown]] = await rows(card("First difference"));
    assert.deepEqual(
      shown.map((value) => Number.parseInt(value, 16)),
      values,
    );
    await sees(card("First difference"), instruction);
    const [innermost, caller] = await rows(card("Source and backtrace"));
    assert.deepEqual([innermost[1], innermost[2], caller[1]], ["compute", place, "_start"]);
    await settled(page);
    // The confirmation soon disappears, so the page itself must watch for it.
    const watch = await button("Copy").evaluateHandle((element) => ({
      text: new Promise((resolve) => {
        new MutationObserver(() => resolve(element.textContent)).observe(element, { childList: true });
      }),
    }));
    await button("Copy").click();
    assert.equal(await watch.evaluate(({ text }) => text), "Copied");
    const copied = await page.evaluate(() => navigator.clipboard.readText());
    assert.equal(copied, debug.replace("heddle", `heddle --cluster ${given.url}`));
    await assertFitsPhone();
  }

  /** Goes from a finding to its moment, and from the end of the recording back to the last write of `copy`. */
  async function assertRecording({ instruction, debug }) {
    const at = Number(debug.split(" ").at(-1));
    const next = page.locator(".listing [aria-current]");
    await sees(next, instruction);
    await link("Open this moment").click();
    await card("Moment").getByText(`After ${at} instructions`).waitFor();
    await sees(next, instruction);
    await sees(card("Console").locator(".future"), `says ${given.markup}`);

    await settled(page);
    await card("Console").getByText("says").click();
    await sees(card("Console").locator("[aria-current]"), `says ${given.markup}`);
    await page.getByLabel("Variable or address").waitFor();
    await page.locator(".stale").first().waitFor({ state: "detached" });
    await page.getByLabel("Variable or address").fill("copy");
    await page.keyboard.press("Enter");
    await button("00000011").click();
    await sees(page.locator(".write"), "compute");
    await page.reload();
    await sees(page.locator(".write"), "compute");
    await settled(page);
    await button(`Go to instruction ${at + 1}`).click();
    await next.getByText("sw s1").waitFor();
    await button("00000000").waitFor();
    await page.goBack();
    await button("00000011").waitFor();

    await settled(page);
    const chart = page.getByRole("application", { name: "Timeline" });
    await chart.scrollIntoViewIfNeeded();
    const { x, y, width } = await chart.boundingBox();
    await page.mouse.move(x + width - 2, y + 50);
    await page.mouse.down();
    await page.mouse.move(x + 2, y + 50, { steps: 3 });
    await page.mouse.up();
    await button("compute").hover();
    await card("Flame graph").getByText("compute · 5 instructions").waitFor();
    const events = (await rows(card("Events"))).length;
    await chart.press("+");
    await page.waitForURL(/from=/);
    await settled(page);
    assert.ok((await card("Events").locator("tbody tr").count()) < events);
    await assertFitsPhone();
  }

  // From the overview to a finding on the built-in machine, and on to its recording.
  await signIn(given.tokens.replayer);
  await sees(page, "1 of 1 replicas up");
  await assertFitsPhone();
  await card("Recent findings").getByText("s1 differs after").click();
  await assertFinding(given.builtin);
  const findingUrl = page.url();
  await assertRecording(given.builtin);
  await sees(page.locator("h1"), given.markup);
  await sees(page, `note=${given.markup}`);
  assert.deepEqual(
    (await rows(card("Verification history"))).map(([verdict]) => verdict),
    ["Diverged"],
  );
  await assertFitsPhone();

  // From a search for console text to a finding on QEMU.
  await search("", given.markup);
  assert.deepEqual(await page.locator("td pre").allInnerTexts(), Array(2).fill(`says ${given.markup}`));
  assert.equal(await page.locator("main img").count(), 0);
  await assertFitsPhone();
  await link("on-qemu").click();
  await card("Verification history").getByText("at instruction").click();
  await assertFinding(given.qemu);
  await assertRecording(given.qemu);
  await search("suite=night emulator=qemu", "");
  await page.getByText("write suite=night,emulator=qemu").waitFor();

  // The batch, its filters, and the acceptance of its finding.
  await link("Batches").click();
  await link("Replay suite=night").click();
  assert.deepEqual(
    (await rows(card("Results"))).map(([verdict]) => verdict),
    ["Diverged", "Match"],
  );
  await assertFitsPhone();
  await card("Results").getByRole("link", { name: "Match" }).click();
  await page.locator(".filters [aria-current]", { hasText: "Match" }).waitFor();
  assert.deepEqual(
    (await rows(card("Results"))).map(([, name]) => name),
    ["short"],
  );
  await sees(card("Findings"), "New");
  await button("Accept findings").click();
  await sees(card("Findings"), "Known");
  await button("Withdraw acceptance").click();
  await sees(card("Findings"), "New");

  // A retry keeps running while the only node is stopped. The overview follows it without a reload.
  process.kill(given.node, "SIGSTOP");
  await button("Retry all").click();
  await button("Cancel").click();
  await sees(page.locator(".heading"), "Cancelled");
  await button("Retry all").click();
  await button("Cancel").waitFor();
  await link("Overview").click();
  await sees(card("Running batches"), "2 left");
  process.kill(given.node, "SIGCONT");
  await card("Running batches").waitFor({ state: "detached" });

  // A colleague who may only read opens the link to the finding.
  await button("Sign out").click();
  await page.goto(findingUrl);
  await signIn(given.tokens.reader);
  await sees(page, "This needs the role replayer");
  await link("Open this moment").click();
  await sees(card("Moment"), "This needs the role replayer");
  await sees(card("Console"), `says ${given.markup}`);
  await page.goBack();
  await link(given.batch).click();
  await sees(card("Findings"), "New");
  assert.equal(await page.locator("main button").count(), 0);

  const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
  const light = await background();
  await page.getByRole("button", { name: "dark theme" }).click();
  await page.reload();
  await sees(card("Findings"), "New");
  assert.notEqual(await background(), light);
});
