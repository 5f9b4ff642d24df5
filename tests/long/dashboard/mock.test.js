// The page with 50 nodes and 500 tasks. The tests share one page and run in order.

import assert from "node:assert/strict";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { launchBrowser, MARKUP, openPage, screenshots, see, startDashboard, timeOfDownCard, until } from "./browser.js";
import { Mock } from "./mock.js";

const folder = mkdtempSync(`${tmpdir()}/skepdashboard.`);
const mock = new Mock(`${folder}/api.sock`);
let browser, dashboard, page;

const texts = (selector) => page.locator(selector).allTextContents();
const focusedText = () => page.evaluate(() => document.activeElement.textContent);

before(async () => {
  await mock.start();
  dashboard = await startDashboard(mock.socket);
  browser = await launchBrowser();
  page = await openPage(browser, dashboard.url);
});

after(async () => {
  await Promise.all([browser?.close(), dashboard?.stop(), mock.stop()]);
  rmSync(folder, { recursive: true });
});

test("shows usage and update progress, with problems first", async () => {
  await see(page, ".node", /pi40Low disk.*64 °CCPU40%.*Memory75%.*Disk95%/);
  assert.deepEqual(await texts(".problem .name"), ["ci_mail", "pi40"]);
  assert.deepEqual((await texts(".node .name")).slice(0, 4), ["pi40", "pi1", `pi2${MARKUP}`, "pi3"]);
  assert.equal((await texts(".service .name"))[0], "ci_mail");
  await see(page, ".problem", `ci_mail.10 is pending: no suitable node (${MARKUP})`);
  await see(page, ".service", /ci_api.*20% CPU240 MiB4\/10 updatedUpdating/);
  await see(page, ".tile", "499 of 500");
  await screenshots(page, "mock");
});

test("a service that waits for the user shows the cause and the remedy", async () => {
  mock.services[2].Warnings = [`volume "shop_data" is no longer on pi2${MARKUP}: run 'skep volume release shop_data'`];
  await see(page, ".problem", /Blockedshop_dbserviceVolume "shop_data" is no longer on pi2.*release shop_data'\./);
  await screenshots(page, "blocked");
  delete mock.services[2].Warnings;
  await see(page, ".tile", "49 of 50");
});

test("an unhealthy task and a failed periodic run are problems, but a scheduled run is not", async () => {
  const [service, task] = structuredClone([mock.services[2], mock.tasks[20]]);
  Object.assign(mock.tasks[20].Status, { Unhealthy: true, Err: "no response" });
  await see(page, ".problem", /Degradedshop_db.*shop_db.1 is unhealthy: no response/);

  const NotBefore = new Date(Date.now() + 83_000_000).toISOString();
  mock.services[2].Spec.TaskTemplate.RestartPolicy = { Delay: 86_400e9 };
  mock.services[2].ServiceStatus.RunningTasks = 9;
  mock.tasks.push({ ...mock.tasks[20], ID: "next", DesiredState: "ready", Status: { State: "ready" }, NotBefore });
  Object.assign(mock.tasks[20], { DesiredState: "shutdown", Status: { State: "failed", Err: "disk full" } });
  await see(page, ".problem", /shop_db.*disk full.*next run in 23 h/);
  mock.tasks[20].Status = { State: "complete" };
  await see(page, ".service", /shop_db.*Scheduled/);
  assert.deepEqual(await texts(".problem .name"), ["ci_mail", "pi40"]);

  mock.tasks.pop();
  [mock.services[2], mock.tasks[20]] = [service, task];
  await see(page, ".tile", "499 of 500");
});

test("a scheduled job shows its next run, and is a problem only after a failure", async () => {
  const service = structuredClone(mock.services[2]);
  const Runs = { Running: false, Failed: false, Next: new Date(Date.now() + 83_000_000).toISOString() };
  mock.services[2].JobStatus = { Runs };
  await see(page, ".service", /shop_db.*Scheduled/);
  assert.deepEqual(await texts(".problem .name"), ["ci_mail", "pi40"]);
  Runs.Failed = true;
  mock.services[2].Warnings = ["the last run failed"];
  await see(page, ".problem", /Failedshop_db.*The last run failed. Next run in 23 h/);
  mock.services[2] = service;
  await see(page, ".tile", "49 of 50");
});

test("a refresh keeps the scroll position, the focus and the selection", async () => {
  await page.getByRole("button", { name: "Show all 50 nodes" }).click();
  assert.equal(await page.locator(".node").count(), 50);
  const name = page.locator(".node .name", { hasText: "pi30" });
  await name.focus();
  await name.evaluate((element) => getSelection().selectAllChildren(element));
  const row = page.locator(".service", { hasText: "media_db" });
  await row.evaluate((element) => element.scrollIntoView({ block: "center" }));
  const position = (await row.boundingBox()).y;
  // This moves the selected card to the front and adds a problem above it.
  mock.setNodeState(29, "disconnected");
  await see(page, ".node:first-child", "pi30");
  assert.ok(Math.abs((await row.boundingBox()).y - position) <= 1);
  assert.equal(await focusedText(), "pi30");
  assert.equal(await page.evaluate(() => getSelection().toString()), "pi30");
  mock.setNodeState(29, "ready");
  await see(page, ".node:first-child", "pi40");
  assert.deepEqual((await texts(".node .name")).slice(29, 32), ["pi29", "pi30", "pi31"]);
  assert.equal(await focusedText(), "pi30");
});

test("a lost node shows within a second while its usage request hangs", async (t) => {
  mock.hanging.add("node44");
  await until("a hanging request", () => mock.hangingRequests > 0);
  const [shown, marked] = [timeOfDownCard(page), Date.now()];
  mock.setNodeState(44, "down");
  const delay = (await shown) - marked;
  t.diagnostic(`shown after ${delay} ms`);
  assert.ok(delay < 1000, `${delay} ms`);
  await see(page, ".node:first-child", /pi45Down.*lost/);
  await see(page, ".event", "pi45 is down");
});

test("a dead node is listed above the services that it broke", async () => {
  const status = mock.services[2].ServiceStatus;
  [status.RunningTasks, mock.services[49].ServiceStatus.RunningTasks] = [0, 0];
  await see(page, ".problem", /Downci_mail/);
  assert.deepEqual((await texts(".problem .name")).slice(0, 2), ["pi45", "ci_mail"]);
  [status.RunningTasks, mock.services[49].ServiceStatus.RunningTasks] = [10, 9];
});

test("shows where each volume is, and the age of its standby", async () => {
  const copy = (Name, index, more) => {
    const { ID, Description, Status } = mock.nodes[index];
    return { Name, NodeID: ID, NodeName: Description.Hostname, NodeState: Status.State, ...more };
  };
  const standby = { ID: "s", Name: "shop_data", Data: ["shop_data"], HolderID: "node1", NodeName: "pi3" };
  mock.storage = {
    Volumes: [
      copy("shop_data", 1, { Claimed: true, Services: ["shop_db"] }),
      copy("shop_data", 7),
      copy("wiki", 44, { Claimed: true, Services: ["home_db"] }),
    ],
    Binds: [copy("/srv/media", 0, { Claimed: true, Services: ["media_web"] })],
    Standbys: [{ ...standby, State: "current", Age: 42e9 }],
  };
  await see(page, ".volume", "shop_data");
  assert.deepEqual(await texts(".volume"), [
    "Unavailablewikion pi45Used by home_db · no standby",
    "Claimed/srv/mediaon pi1Used by media_web · no standby",
    `Claimedshop_dataon pi2${MARKUP}Used by shop_db · standby on pi3: 42 s old`,
    "Unusedshop_dataon pi8",
  ]);
  await screenshots(page, "volumes");
});

test("shows the holder of the floating IP", async () => {
  assert.doesNotMatch(await page.textContent("#nodes h2"), /floating/);
  mock.floatingIp = { address: "192.0.2.200", holder: "pi9 (192.0.2.9)" };
  await see(page, "#nodes h2", "pi9 holds the floating IP 192.0.2.200");
  await screenshots(page, "floating-ip");
  mock.floatingIp.holder = "";
  await see(page, "#nodes h2", "no node holds the floating IP 192.0.2.200");
});

test("the keyboard filters, opens and closes", async () => {
  await page.keyboard.press("/");
  await page.keyboard.type("SHOP_web");
  assert.deepEqual(await texts(".service .name"), ["shop_web"]);
  assert.equal(await page.locator(".node").count(), 10);
  assert.equal(await page.locator(".chip").count(), 10);
  for (let presses = 0; (await focusedText()) !== "shop_web"; presses += 1) {
    assert.ok(presses < 20, "Tab does not reach the service");
    await page.keyboard.press("Tab");
  }
  await page.keyboard.press("Enter");
  await see(page, "#panel-title", "shop_web");
  await page.keyboard.press("Escape");
  await page.waitForURL(dashboard.url);
  assert.equal(await focusedText(), "shop_web");
  await page.fill("#filter", "");
  await until("the log stream to close", () => mock.logStreams.size === 0);
});

test("the log is text, is bounded, and pauses when scrolled up", async () => {
  await page.getByRole("link", { name: "shop_web", exact: true }).click();
  await until("the log stream", () => mock.logStreams.size === 1);
  mock.log([...Array.from({ length: 5000 }, (_, line) => `line ${line}`), `\u001b[31m${MARKUP}`]);
  await see(page, "#log-lines div", `shop_web.1@pi1 ${MARKUP}`);
  assert.equal(await page.locator("#log-lines div").count(), 2000);
  await page.locator("#log-lines").evaluate((element) => element.scrollTo(0, 500));
  await see(page, "#log-resume");
  mock.log(["during the pause"]);
  await sleep(500);
  assert.equal(await page.locator("#log-lines").evaluate((element) => element.scrollTop), 500);
  await page.click("#log-resume");
  await see(page, "#log-lines div", "during the pause");
  await page.fill("#log-filter", "line 499");
  assert.equal(await page.locator("#log-lines div:visible").count(), 12);
  await page.goBack();
  await until("the log stream to close", () => mock.logStreams.size === 0);
});

test("reports an unreachable daemon and recovers", async () => {
  await mock.stop();
  await see(page, "#alert", /The daemon is unreachable.*last known state/s);
  await screenshots(page, "unreachable");
  await mock.start();
  await page.locator("#alert .banner").waitFor({ state: "detached" });
});

test("a hidden page causes no requests", async () => {
  const setHidden = (value) =>
    page.evaluate((value) => {
      Object.defineProperty(document, "hidden", { value, configurable: true });
      document.dispatchEvent(new Event("visibilitychange"));
    }, value);
  await until("the event stream", () => mock.eventStreams.size === 1);
  await setHidden(true);
  await until("the event stream to close", () => mock.eventStreams.size === 0);
  await sleep(1000);
  const requests = mock.requests;
  await sleep(4000);
  assert.equal(mock.requests, requests);
  mock.setNodeState(44, "ready");
  await setHidden(false);
  await see(page, ".tile", "50 of 50");
});

test("reports a stopped dashboard, and an expired URL", async () => {
  await dashboard.stop();
  await see(page, "#alert", "The dashboard is not responding");
  dashboard = await startDashboard(mock.socket, new URL(dashboard.url).host);
  await see(page, "#alert", "This URL has expired");
});

test("no text became markup, and the page had no errors", async () => {
  assert.equal(await page.locator("#injected").count(), 0);
  assert.deepEqual(page.errors, []);
});
