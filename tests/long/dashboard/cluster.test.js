// The page on the three managers that tests/long/dashboard/run.sh starts. The tests share one page and run in order.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { after, before, test } from "node:test";
import { promisify } from "node:util";
import { launchBrowser, MARKUP, openPage, screenshots, see, startDashboard, timeOfDownCard, until } from "./browser.js";

const run = async (program, ...args) => (await promisify(execFile)(program, args)).stdout.trim();
const socket = (node) => `${process.env.SWARM_DIR}/${node}/exec/skep.sock`;
const skep = (...args) => run(process.env.SKEP, "-H", `unix://${socket(1)}`, ...args);
const setLink = (node, state) => run("ip", "-n", process.env.SWITCH_NETNS, "link", "set", `p${node}`, state);
const create = (name, ...args) => skep("service", "create", "--detach", "--no-resolve-image", "--name", name, ...args);

let browser, dashboard, page;
/** Everything that the state stream sent. */
let received = "";

before(async () => {
  dashboard = await startDashboard(socket(1));
  browser = await launchBrowser();
  page = await openPage(browser, dashboard.url);
  const { body } = await fetch(`${dashboard.url}state`);
  const record = new WritableStream({ write: (text) => (received += text) });
  body
    .pipeThrough(new TextDecoderStream())
    .pipeTo(record)
    .catch(() => "The stream ends with the dashboard.");
});

after(() => Promise.all([browser?.close(), dashboard?.stop()]));

test("shows nodes with their usage, and the stack", async () => {
  for (const name of ["pi1", "pi2", "pi3"])
    await see(page, ".node", new RegExp(`^${name}.*CPU\\d+%.*Memory\\d+%.*shop_web`));
  await see(page, ".stack", /Stack shop.*shop_web.*8080→80.*% CPU.*4\/4 running/);
  await see(page, ".event", /shop_web.\d started on pi3/);
});

test("says why a task waits, and why one failed", async () => {
  await create("transcoder", "--constraint", "node.labels.gpu==yes", "shop/api:1");
  await see(page, ".problem", /transcoder.1 is pending: no suitable node/);
  await create("backup", "--restart-delay", "30s", "shop/api:1", "sh", "-c", "echo disk not found >&2; exit 3");
  await see(page, ".problem", /backup.1 failed.*non-zero exit \(3\).*next run in \d+ s/);
  await see(page, ".event", "backup.1 exited with 3");
  await page.locator(".problem .name", { hasText: "backup" }).click();
  await page.locator(".task", { hasText: "Failed" }).locator(".name").first().click();
  await see(page, "#panel-title", "backup.1");
  await see(page, "#log-status", "End of the log");
  await see(page, "#log-lines .stderr", "disk not found");
  await page.keyboard.press("Escape");
  await skep("service", "rm", "transcoder");
});

test("follows a rolling update", async () => {
  const update = ["--detach", "--no-resolve-image", "--update-delay", "4s", "--image", "shop/web:2"];
  await skep("service", "update", ...update, "shop_web");
  await see(page, ".service", /shop_web.*1\/4 updatedUpdating/);
  await see(page, ".service", /shop_web.*2\/4 updatedUpdating/);
  await screenshots(page, "cluster");
  await see(page, ".service", /shop\/web:2.*4\/4 runningRunning/);
  await see(page, ".event", "shop_web update completed");
  await skep("service", "rm", "backup");
});

test("shows live logs of all nodes as text", async () => {
  const script = 'while :; do echo "$0"; sleep 1; done';
  await create("chat", "--mode", "global", "--tty", "--init", "shop/api:1", "sh", "-c", script, MARKUP);
  await page.locator(".service .name", { hasText: "chat" }).click();
  for (const node of ["pi1", "pi2", "pi3"]) await see(page, "#log-lines div", `chat@${node} ${MARKUP}`);
  const lines = page.locator("#log-lines div");
  await lines.nth((await lines.count()) + 3).waitFor();
  assert.equal(await page.locator("#injected").count(), 0);
  await screenshots(page, "logs");
  await page.getByRole("button", { name: "Close" }).click();
});

test("shows the age of a standby", async () => {
  const placement = ["--constraint", "node.hostname!=pi2", "--mount", "src=notes,dst=/notes"];
  await skep("volume", "create", "notes");
  await create("wiki", ...placement, "shop/api:1");
  await see(page, ".service", /wiki.*1\/1 running/);
  await skep("volume", "standby", "add", "--node", "pi3", "--interval", "1s", "--max-age", "2s", "notes");
  await see(page, ".volume", /noteson pi1Used by wiki · standby on pi3: \d+ s old/);
});

test("shows the holder of the floating IP", async () => {
  await skep("update", "--floating-ip", "10.9.1.200");
  await see(page, "#nodes h2", /pi[123] holds the floating IP 10.9.1.200/);
});

test("a lost node shows within a second of being marked Down", async (t) => {
  const shown = timeOfDownCard(page);
  await setLink(3, "down");
  // The node is marked Down after the start of the last request that still finds it ready.
  let lastReady = Date.now();
  await until("pi3 to be Down", async () => {
    const started = Date.now();
    const isDown = (await skep("node", "inspect", "--format", "{{.Status.State}}", "pi3")) === "down";
    if (!isDown) lastReady = started;
    return isDown;
  });
  const delay = (await shown) - lastReady;
  t.diagnostic(`shown after at most ${delay} ms`);
  assert.ok(delay < 1000, `${delay} ms`);
  await see(page, ".event", "pi3 is down");
  await see(page, ".problem", /Behindnotes.*the copy is behind: pi3 is not connected/);
  await screenshots(page, "lost");
});

test("reports a lost quorum and recovers", async () => {
  await setLink(2, "down");
  await see(page, "#alert", "The cluster has no quorum");
  await Promise.all([setLink(2, "up"), setLink(3, "up")]);
  await page.locator("#alert .banner").waitFor({ state: "detached" });
  await see(page, ".tile", /Nodes ready3 of 3/);
});

test("reports a worker, and recovers when it is promoted", async (t) => {
  await skep("node", "demote", "pi3");
  const onWorker = await startDashboard(socket(3));
  t.after(onWorker.stop);
  const workerPage = await openPage(browser, onWorker.url);
  await see(workerPage, "#alert", "This node is a worker");
  await skep("node", "promote", "pi3");
  await see(workerPage, ".tile", /Nodes ready3 of 3/);
});

test("no secret or environment value was sent, and the page had no errors", () => {
  assert.match(received, /shop_db/);
  assert.doesNotMatch(received, /hunter2/);
  assert.deepEqual(page.errors, []);
});
