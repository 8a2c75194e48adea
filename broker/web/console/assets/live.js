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

(() => {
  const REFRESH_INTERVAL_MS = 5000;
  const pauseButton = document.getElementById("pause");
  if (!pauseButton) return; // the page does not refresh
  const region = document.querySelector("[data-refresh-url]");
  let timer = 0;
  let isRefreshing = false;
  let isPaused = false;

  // Updates `node` to match `source`. Children are paired by position.
  function patch(node, source) {
    if (node.nodeType !== source.nodeType || node.nodeName !== source.nodeName) {
      node.replaceWith(source.cloneNode(true));
    } else if (node.nodeType === Node.TEXT_NODE) {
      if (node.data !== source.data) node.data = source.data;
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

  async function refresh() {
    if (isRefreshing || region?.dataset.refreshUrl === "") return;
    isRefreshing = true;
    let delayMs = REFRESH_INTERVAL_MS;
    try {
      const response = await fetch(region?.dataset.refreshUrl ?? location.href, { headers: { Accept: "text/html" } });
      if (!response.ok) throw new Error(await response.text());
      const page = new DOMParser().parseFromString(await response.text(), "text/html");
      document.title = page.title;
      for (const selector of [region ? "[data-refresh-url]" : "main", "footer"]) {
        patch(document.querySelector(selector), page.querySelector(selector));
      }
      delayMs = refreshDelayMs();
      document.documentElement.classList.remove("stale");
    } catch {
      document.documentElement.classList.add("stale");
      const status = document.getElementById("refresh-error");
      const message = " · Refresh failed.";
      // Screen readers announce every write to a live region.
      if (status.textContent !== message) status.textContent = message;
    }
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
    if (isPaused) clearTimeout(timer);
    else refresh();
  });
  document.addEventListener("visibilitychange", () => {
    if (!document.hidden && !isPaused) refresh();
  });
  scheduleRefresh(refreshDelayMs());
})();
