// Refreshes the page by patching the DOM in place, which preserves focus, text selection and scroll position.
// Without JavaScript the page is a complete snapshot as of the time in its footer.
// If an element has data-refresh-url, only it is refreshed: from that URL after data-refresh-ms, until the URL is empty.
"use strict";
// A double click must not send a form twice, which would produce two records.
(() => {
  const RESUBMIT_DELAY_MS = 5000;
  let submittedMs = -Infinity;
  addEventListener("pageshow", () => (submittedMs = -Infinity));
  addEventListener("submit", (event) => {
    if (event.target.method !== "post") return;
    if (event.timeStamp - submittedMs < RESUBMIT_DELAY_MS) event.preventDefault();
    else submittedMs = event.timeStamp;
  });
})();

// An edit withdraws a preview. Without this script, the broker refuses to apply it.
addEventListener("input", (event) => {
  if (event.target.closest("#inputs")) document.getElementById("planned")?.remove();
});

// Shows the times below an element in UTC or in the browser's zone. A local time includes its offset, so it can be pasted
// into a form. A relative time, such as "5 min ago", has the absolute time in its title.
const applyTimeZone = (() => {
  const STORAGE_KEY = "odradek.timeZone";
  const button = document.getElementById("time-zone");
  let isLocal = false;

  function format(isoTime) {
    const date = new Date(isoTime);
    const offsetMs = isLocal ? -date.getTimezoneOffset() * 60000 : 0;
    const text = new Date(date.getTime() + offsetMs).toISOString().replace("T", " ");
    const offset = (offsetMs < 0 ? "-" : "+") + new Date(Math.abs(offsetMs)).toISOString().slice(11, 16);
    return text.replace(isoTime.includes(".") ? "Z" : ".000Z", isLocal ? offset : " UTC");
  }

  function apply(root) {
    for (const time of root.querySelectorAll("time")) time[time.title ? "title" : "textContent"] = format(time.dateTime);
  }

  function select(zone) {
    isLocal = zone === "local";
    button.textContent = isLocal ? "Times: local" : "Times: UTC";
    apply(document);
  }

  // If the browser blocks the storage, the choice lasts only as long as the page.
  try {
    select(localStorage.getItem(STORAGE_KEY));
  } catch {}
  button.hidden = false;
  button.addEventListener("click", () => {
    const zone = isLocal ? "UTC" : "local";
    select(zone);
    try {
      localStorage.setItem(STORAGE_KEY, zone);
    } catch {}
  });
  return apply;
})();

// Returns a page of the console as a document, or throws an error whose message is the cause as a sentence.
async function fetchPage(url) {
  const TIMEOUT_MS = 30000;
  let response, text;
  try {
    response = await fetch(url, { headers: { Accept: "text/html" }, signal: AbortSignal.timeout(TIMEOUT_MS) });
    text = await response.text();
  } catch (error) {
    throw new Error(error.name === "TypeError" ? "The broker cannot be reached." : "The broker is not responding.");
  }
  if (response.status === 401 || (response.redirected && new URL(response.url).pathname.endsWith("/login"))) {
    throw Object.assign(new Error("Your login has ended."), { needsLogin: true });
  }
  const page = new DOMParser().parseFromString(text, "text/html");
  if (!response.ok || !page.querySelector("footer time")) {
    const isPlainText = response.headers.get("Content-Type")?.startsWith("text/plain");
    const reason = page.querySelector("#reason")?.textContent;
    throw new Error(reason ?? `The response was HTTP ${response.status}${isPlainText ? ": " + text.slice(0, 200).trim() : ""}.`);
  }
  applyTimeZone(page);
  return page;
}

// Expands a row of the record list with parts of the record's own page.
(() => {
  async function loadDetails(url) {
    const main = (await fetchPage(url)).querySelector("main");
    const parts = ["#value", "#key", "#headers", "#record .banner", ".record-links"].flatMap((name) => main.querySelector(name) ?? []);
    for (const link of main.querySelectorAll("a")) link.href = new URL(link.getAttribute("href"), url);
    // Several rows can be open, and ids and landmarks must be unique.
    for (const element of main.querySelectorAll("[id], nav")) {
      element.removeAttribute("id");
      element.removeAttribute("aria-labelledby");
      if (element.ariaLabel) element.role = "group";
    }
    return parts;
  }

  async function showDetails(panel, url) {
    panel.replaceChildren(...(await loadDetails(url).catch((error) => [error.message])));
  }

  document.getElementById("records")?.addEventListener("click", async (event) => {
    const format = event.target.closest(".content-formats a:not([download])");
    if (format) {
      event.preventDefault();
      const panel = format.closest(".record-panel");
      const index = [...panel.querySelectorAll("a")].indexOf(format);
      await showDetails(panel, format.href);
      panel.querySelectorAll("a")[index]?.focus();
      return;
    }
    const row = event.target.closest("tr");
    const button = row?.querySelector(".record-toggle button");
    if (!button || event.target.closest("a") || (event.target !== button && !getSelection().isCollapsed)) return;
    button.ariaExpanded = button.ariaExpanded !== "true";
    if (button.ariaExpanded === "false") return row.nextElementSibling.remove();
    const cell = row.parentNode.insertRow(row.sectionRowIndex + 1).insertCell();
    cell.parentNode.className = "record-details";
    cell.colSpan = row.closest("table").rows[0].cells.length;
    const panel = cell.appendChild(document.createElement("div"));
    panel.className = "record-panel";
    panel.textContent = "Loading…";
    await showDetails(panel, row.querySelector(".record-offset a").href);
  });
})();

// Copies the text before a button. The Clipboard API is missing on plain HTTP, except on localhost.
addEventListener("click", ({ target }) => {
  if (!target.matches("[data-copy]")) return;
  getSelection().selectAllChildren(target.previousElementSibling);
  if (document.execCommand("copy")) target.textContent = "Copied";
  setTimeout(() => (target.textContent = "Copy"), 2000);
});

(() => {
  const REFRESH_INTERVAL_MS = 5000;
  const SILENCE_MS = 10000;
  const pauseButton = document.getElementById("pause");
  if (!pauseButton) return; // the page does not refresh
  const region = document.querySelector("[data-refresh-url]");
  const errorBanner = document.getElementById("refresh-error");
  const isExpanded = (row) => row.querySelector('[aria-expanded="true"]');
  let timer = 0;
  let isRefreshing = false;
  let isPaused = false;

  // Pairs rows by id. An expanded row stays, even after newer records have pushed it off the list.
  function patchRows(body, source) {
    for (const row of [...body.rows]) {
      if (row.className !== "record-details" && !source.rows.namedItem(row.id) && !isExpanded(row)) row.remove();
    }
    let next = body.firstElementChild;
    for (const sourceRow of source.rows) {
      const row = body.rows.namedItem(sourceRow.id) ?? body.insertBefore(sourceRow.cloneNode(true), next);
      if (!isExpanded(row)) patch(row, sourceRow);
      next = (isExpanded(row) ? row.nextElementSibling : row).nextElementSibling;
    }
  }

  // Adds the new rows of a live tail, updates those in its template, and drops the oldest ones unless they are expanded.
  function prependRows(body, source) {
    for (const update of source.querySelector("template")?.content.children ?? []) {
      const cell = document.getElementById(update.id)?.querySelector(".record-value, .record-cell");
      if (cell) patch(cell, update.cells[cell.cellIndex]);
    }
    body.prepend(...source.rows);
    for (const row of [...body.querySelectorAll(":scope > tr[id]")].slice(source.dataset.maxRows)) {
      if (row.nextElementSibling?.className === "record-gap") row.nextElementSibling.remove();
      if (!isExpanded(row)) row.remove();
    }
    for (const gap of [...body.querySelectorAll(".record-gap")].slice(source.dataset.maxRows)) gap.remove();
  }

  // Updates `node` to match `source`. Children are paired by position.
  function patch(node, source) {
    if (node.nodeType !== source.nodeType || node.nodeName !== source.nodeName) {
      node.replaceWith(source.cloneNode(true));
    } else if (node.nodeType === Node.TEXT_NODE) {
      if (node.data !== source.data) node.data = source.data;
    } else if (source.dataset?.maxRows) {
      prependRows(node, source);
    } else if (node.dataset?.keyed !== undefined) {
      patchRows(node, source);
    } else if (node.nodeType === Node.ELEMENT_NODE) {
      if (node.nodeName === "DETAILS") source.open = node.open;
      for (const { name } of [...node.attributes]) {
        if (!source.hasAttribute(name)) node.removeAttribute(name);
      }
      for (const { name, value } of source.attributes) {
        if (node.getAttribute(name) !== value) node.setAttribute(name, value);
      }
      const oldChildren = [...node.childNodes];
      const newChildren = [...source.childNodes];
      newChildren.forEach((child, index) => {
        if (index < oldChildren.length) patch(oldChildren[index], child);
        else node.append(child.cloneNode(true));
      });
      oldChildren.slice(newChildren.length).forEach((child) => child.remove());
    }
  }

  function showLiveState(text) {
    const badge = document.getElementById("live-state");
    if (badge) Object.assign(badge, { textContent: text, className: "badge warning" });
  }

  // Withdraws every claim about the present. The next successful refresh restores them.
  function showFailure({ message, needsLogin }) {
    const HEADLINE = "Not updating";
    const heading = document.getElementById("health-title");
    if (heading) heading.textContent = "Status unknown";
    if (errorBanner.hidden) document.title = `${HEADLINE} · ${document.title.replace(heading ? /^.*? · / : "", "")}`;
    showLiveState("interrupted");
    document.documentElement.classList.add("stale");
    // Screen readers announce every write to a live region.
    if (!errorBanner.hidden && errorBanner.textContent.includes(message)) return;
    const create = (name, properties) => Object.assign(document.createElement(name), properties);
    const time = document.querySelector("footer time").cloneNode(true);
    errorBanner.replaceChildren(create("strong", { textContent: `${HEADLINE}.` }), ` ${message} The data shown is from `, time, ". ");
    if (needsLogin) errorBanner.append(create("a", { textContent: "Log in again", href: location.pathname + location.search }));
    errorBanner.hidden = false;
  }

  async function refresh() {
    if (isRefreshing || region?.dataset.refreshUrl === "") return;
    isRefreshing = true;
    let delayMs = REFRESH_INTERVAL_MS;
    const silenceTimer = setTimeout(showFailure, SILENCE_MS, new Error("The broker is not responding."));
    try {
      const page = await fetchPage(region?.dataset.refreshUrl ?? location.href);
      document.title = page.title;
      for (const selector of [region ? "[data-refresh-url]" : "main", "footer"]) {
        patch(document.querySelector(selector), page.querySelector(selector));
      }
      delayMs = refreshDelayMs();
      document.documentElement.classList.remove("stale");
      errorBanner.hidden = true;
      if (isPaused) showLiveState("paused");
    } catch (error) {
      showFailure(error);
    }
    clearTimeout(silenceTimer);
    isRefreshing = false;
    scheduleRefresh(delayMs);
  }

  function refreshDelayMs() {
    return Number(region?.dataset.refreshMs ?? REFRESH_INTERVAL_MS);
  }

  function scheduleRefresh(delayMs) {
    clearTimeout(timer);
    pauseButton.hidden = region?.dataset.refreshUrl === "";
    if (!isPaused && !document.hidden) timer = setTimeout(refresh, delayMs);
  }

  pauseButton.addEventListener("click", () => {
    isPaused = !isPaused;
    pauseButton.textContent = isPaused ? "Resume" : "Pause";
    if (!isPaused) return refresh();
    clearTimeout(timer);
    showLiveState("paused");
  });
  document.addEventListener("visibilitychange", () => {
    if (!document.hidden && !isPaused) refresh();
  });
  scheduleRefresh(refreshDelayMs());
})();
