// Goes from the overview to the guilty lines of a lost wakeup (chaos.c) and a deadlock (waits.c).

import assert from "node:assert/strict";
import { settled, withPage } from "./browser.mjs";

const given = JSON.parse(process.argv[2]);

await withPage(given.chromium, given.url, async (page) => {
  const button = (name) => page.getByRole("button", { name, exact: true });
  const card = (title) => page.locator(".card", { has: page.getByRole("heading", { name: title, exact: true }) });
  const test = (name) => page.locator("li.test", { hasText: name });
  const isAtLine = (text) =>
    page.locator(":not(.stale) > div > div > .source [aria-current]", { hasText: text }).waitFor();
  const variable = (name) => card("Moment").locator(`dt:text-is("${name}") + dd, dt:has(:text-is("${name}")) + dd`);
  const numbers = async (locator) => (await locator.allTextContents()).map((text) => Number(text.replaceAll(",", "")));
  async function assertFitsPhone() {
    await settled(page);
    await page.setViewportSize({ width: 360, height: 700 });
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 360, page.url());
    await page.setViewportSize({ width: 1280, height: 700 });
  }

  await page.getByLabel("Token").fill(given.token);
  await page.keyboard.press("Enter");
  await test("wakeup").getByText("Flaky").waitFor();
  assert.equal(await page.locator("main h2").first().textContent(), "Failed and flaky tests");
  assert.deepEqual(await page.locator("li.test .name").allTextContents(), [given.markup, "wakeup"]);
  await test("wakeup").getByText("1 failed, 2 passed").waitFor();
  assert.equal(await card("Failures by message").locator("li").count(), 2);
  await assertFitsPhone();

  // The diff is that of the command line, and leads to the line before which the interrupt has arrived.
  await test("wakeup").locator(".cell.bad").click();
  const race = card("Difference from passing runs")
    .locator("li", { has: page.locator(".step") })
    .first();
  await race.waitFor();
  assert.deepEqual(await page.locator(".heading .badge").allTextContents(), ["Failed"]);
  assert.deepEqual(await numbers(race.getByRole("button")), given.race);
  await race.getByRole("button").first().click();
  await isAtLine("The early announcement.");
  await race.locator(".intruder button").last().click();
  await isAtLine("The handler's check.");
  await page.getByLabel("Expressions", { exact: true }).fill("announced - message");
  await page.keyboard.press("Enter");
  assert.equal(await variable("announced - message").textContent(), "1");
  await assertFitsPhone();

  await page.getByRole("link", { name: "Tests", exact: true }).click();
  await card("Recent runs").waitFor();
  await test("wakeup").locator(".cell.good").first().click();
  await page.locator(".heading .badge.good", { hasText: "Passed" }).waitFor();
  await page.goBack();
  await test(given.markup).locator(".cell").click();
  await card("Tasks").getByText("left → right → left is a cycle").waitFor();
  await card("Difference from passing runs").getByText("This needs two passing runs").waitFor();
  assert.equal(await card("Tasks").locator("li").count(), given.tasks.length);
  await page.locator("text.task", { hasText: "poller" }).waitFor();
  assert.ok((await page.locator("text.task").allTextContents()).includes("right"));

  const right = card("Tasks").locator("li", { hasText: "waits for mutex bus, held by left" });
  await right.getByRole("button", { name: "take waits.c" }).first().click();
  await isAtLine("take_mutex(object, ticks); // @take");
  const [call] = given.tasks.find((task) => task.name === "right").calls;
  assert.match(page.url(), new RegExp(`[?&]at=${call.icount}&`));
  await card("Moment").getByText(`// ${given.markup}`).waitFor();
  assert.equal(await page.locator("main img").count(), 0);

  await button("go to the start of this line").click();
  assert.equal(await variable("ticks").textContent(), "4");
  await settled(page);
  await button("Into call").click();
  await card("Moment")
    .getByText(`After ${call.icount.toLocaleString("en-US")} instructions`)
    .waitFor();
  await button("Next line").click();
  await isAtLine("KEPT void take_mutex");
  await page.reload();
  await isAtLine("KEPT void take_mutex");
  await card("Moment").getByText("This file was saved after the guest ran").waitFor();
  // A click during a step is not lost.
  await button("Previous line").dblclick();
  await isAtLine("take_mutex(object, ticks); // @take");
  await button("Into call").click();
  await isAtLine("if (object->HOLDER)");

  // This task never returns from its call.
  await card("Moment").getByRole("button", { name: "right", exact: true }).click();
  await isAtLine("KEPT void right(void)");
  await button("Next line").click();
  await card("Moment").getByText("This thread runs no later line").waitFor();

  // Six calls of `take` run this line.
  await card("Moment").getByRole("button", { name: "take", exact: true }).click();
  await page.locator(".source .line", { hasText: "// @take" }).getByRole("button").click();
  await card("Search").getByText("6 hits").waitFor();
  assert.equal((await page.locator("path.hits").getAttribute("d")).split("M").length - 1, 6);
  const [moment, search] = await Promise.all(["Moment", "Search"].map((title) => card(title).boundingBox()));
  assert.equal(search.y, moment.y);
  await assertFitsPhone();
});
