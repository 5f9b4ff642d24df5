// Starts `skep dashboard` and opens its page in headless Chromium. tests/long/dashboard/run.sh sets the variables.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

const { chromium } = createRequire(`${process.env.NODE_MODULES}/`)("playwright-core");

export const LAPTOP = { width: 1366, height: 860 };
export const PHONE = { width: 375, height: 760 };

/** Text that would run a script or add an element if it were parsed as HTML. */
export const MARKUP = '<img id=injected src=x onerror="document.title=1"><b>bold</b>';

export function launchBrowser() {
  return chromium.launch({ executablePath: process.env.CHROMIUM, args: ["--disable-gpu", "--disable-quic"] });
}

export async function startDashboard(socket, listen = "0") {
  const args = ["-H", `unix://${socket}`, "dashboard", "--listen", listen];
  const child = spawn(process.env.SKEP, args, { stdio: ["ignore", "pipe", "ignore"] });
  const exited = once(child, "exit");
  const [url] = await Promise.race([once(createInterface(child.stdout), "line"), exited]);
  assert.match(String(url), /^http:/);
  return { url, stop: () => child.kill() && exited };
}

/** `page.errors` collects exceptions, violations of the security policy, and requests to other URLs. */
export async function openPage(browser, url) {
  const page = await browser.newPage({ viewport: LAPTOP });
  page.errors = [];
  page.on("pageerror", (error) => page.errors.push(error.stack));
  page.on("console", (message) => /Policy|Trusted/.test(message.text()) && page.errors.push(message.text()));
  page.on("request", (request) => request.url().startsWith(url) || page.errors.push(request.url()));
  await page.goto(url);
  return page;
}

export function see(page, selector, hasText) {
  return page.locator(selector, { hasText }).first().waitFor();
}

export async function until(description, condition) {
  const deadline = Date.now() + 60_000;
  while (!(await condition())) {
    assert.ok(Date.now() < deadline, `timed out waiting for ${description}`);
    await sleep(20);
  }
}

/** Resolves to the time at which a node's card first shows that it is down. */
export async function timeOfDownCard(page) {
  const time = await page.waitForFunction(() => document.querySelector('.node[data-state="down"]') && Date.now());
  return time.jsonValue();
}

/** Saves the page on a laptop and a phone, in light and dark, and checks that it fits the width. */
export async function screenshots(page, name) {
  await page.evaluate(() => {
    document.activeElement.blur();
    scrollTo(0, 0);
  });
  for (const [device, viewport] of Object.entries({ phone: PHONE, laptop: LAPTOP })) {
    await page.setViewportSize(viewport);
    for (const colorScheme of ["dark", "light"]) {
      await page.emulateMedia({ colorScheme, reducedMotion: "reduce" });
      const isPanel = await page.locator("#panel").isVisible();
      const path = `${process.env.SCREENSHOTS}/${name}-${device}-${colorScheme}.png`;
      await page.screenshot({ path, fullPage: !isPanel, clip: { x: 0, y: 0, width: viewport.width, height: 2400 } });
    }
    const overflowing = await page.evaluate(() =>
      [...document.querySelectorAll("html, dialog, .content, .card, #log-lines")]
        .filter((element) => element.scrollWidth > element.clientWidth)
        .map((element) => `${element.tagName}.${element.className}`),
    );
    assert.deepEqual(overflowing, [], `too wide on a ${device}`);
  }
}
