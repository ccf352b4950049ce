// Looks at the tasks and the values of tests/guests/answers/tasks.c, whose task N calls `work` with N.

import assert from "node:assert/strict";
import { settled, withPage } from "./browser.mjs";

const given = JSON.parse(process.argv[2]);

await withPage(given.chromium, given.url, async (page) => {
  const button = (name) => page.getByRole("button", { name, exact: true });
  const card = (title) => page.locator(".card", { has: page.getByRole("heading", { name: title, exact: true }) });
  await page.getByLabel("Token").fill(given.token);
  await page.keyboard.press("Enter");
  await button("Sign out").waitFor();
  await page.goto(`${given.url}/#/recordings/tasks`);

  await page.getByLabel("Name to search for").fill("work");
  await page.getByLabel("Process or task").fill("workers[0]");
  await settled(page);
  await button("Find hits").click();
  await card("Search").getByText("20 hits").waitFor();
  const values = await card("Search").locator(".values").allTextContents();
  assert.deepEqual(values, Array(20).fill('task = "workers[0]"number = 1'));
  await card("Search").locator("tbody button").nth(5).click();
  await card("Moment").getByText("task workers[0]").waitFor();
  assert.match(await card("Search").locator("tr:has([aria-current=true])").textContent(), /from step/);

  // Zooming keeps the selected moment in view, which is just after a switch from `red`.
  await button("Tasks").click();
  for (let step = 0; step < 4; step++) await button("Zoom in").click();
  await settled(page);
  await page.locator("text.task").first().waitFor();
  assert.deepEqual(await page.locator("text.task").allTextContents(), ["red", "workers[0]", "workers[1]"]);
  const lanes = page.locator("path[class^=task-]");
  const areEmpty = await lanes.evaluateAll((all) => all.map((lane) => lane.getAttribute("d") === ""));
  assert.deepEqual(areEmpty, [false, false, true]);
  // Each redraw replaces the lane, so find and measure it in one step.
  const lane = await page.waitForFunction(() => {
    const element = document.querySelector("path[class^=task-]");
    element?.scrollIntoView({ block: "center", behavior: "instant" });
    return element?.getBoundingClientRect().toJSON();
  });
  // A click just beside a turn selects that turn.
  const { right, y, height } = await lane.jsonValue();
  await page.mouse.click(right + 1, y + height / 2);
  await card("Moment").getByText("task red").waitFor();
  assert.match(page.url(), /[?&]cpu=0/);

  // `yield` and `step` read this variable over a hundred times.
  const icounts = () => card("Search").locator("tbody button").allTextContents();
  await page.getByLabel("Process or task").fill("");
  await page.getByLabel("Name to search for").fill("turn");
  await page.getByLabel("Question").selectOption("line");
  await button("Find hits").click();
  await card("Search").getByText("FILE:LINE").waitFor();
  await page.getByLabel("Question").selectOption("reads");
  await button("Find hits").click();
  await card("Search").getByText("100 hits").waitFor();
  const first = await icounts();
  await button("Later hits").click();
  await card("Search")
    .getByText(/^\d\d hits$/)
    .waitFor();
  const all = [...first, ...(await icounts())];
  // There are 62 calls of `yield` and 60 of `work`, and the three calls of `start_task` read it 5 times.
  assert.deepEqual([all.length, new Set(all).size], [127, 127]);

  await page.getByLabel("Hits before").fill(all[120]);
  await page.getByLabel("Latest first").check();
  await page.getByLabel("Backtraces").check();
  await button("Find hits").click();
  await button("Earlier hits").waitFor();
  const latest = await icounts();
  assert.match(await card("Search").locator("details[open]").textContent(), /step.*body_\d/);
  await button("Earlier hits").click();
  await card("Search").getByText("20 hits").waitFor();
  assert.deepEqual([...latest, ...(await icounts())].reverse(), all.slice(0, 120));

  await button("profile everything").click();
  await card("Flame graph")
    .getByTitle(/^\[workers\[1\]\] .*\(50/)
    .waitFor();
});
