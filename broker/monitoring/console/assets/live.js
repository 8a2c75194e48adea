// Refreshes the page by patching the DOM in place, which preserves focus, text selection and scroll position.
// Without JavaScript the page is a complete snapshot as of the time in its footer.
"use strict";
(() => {
  const REFRESH_INTERVAL_MS = 5000;
  const pauseButton = document.getElementById("pause");
  let timer = 0;
  let isPaused = false;

  // Updates `node` to match `source`. Children are paired by position.
  function patch(node, source) {
    if (node.nodeType !== source.nodeType || node.nodeName !== source.nodeName) {
      node.replaceWith(source.cloneNode(true));
    } else if (node.nodeType === Node.TEXT_NODE) {
      if (node.data !== source.data) node.data = source.data;
    } else if (node.nodeType === Node.ELEMENT_NODE) {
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
    try {
      const response = await fetch(location.href, { headers: { Accept: "text/html" } });
      if (!response.ok) throw new Error(await response.text());
      const page = new DOMParser().parseFromString(await response.text(), "text/html");
      document.title = page.title;
      for (const tag of ["main", "footer"]) patch(document.querySelector(tag), page.querySelector(tag));
      document.documentElement.classList.remove("stale");
    } catch {
      document.documentElement.classList.add("stale");
      const status = document.getElementById("refresh-error");
      const message = " · Refresh failed.";
      // Screen readers announce every write to a live region.
      if (status.textContent !== message) status.textContent = message;
    }
    scheduleRefresh();
  }

  function scheduleRefresh() {
    clearTimeout(timer);
    if (!isPaused && !document.hidden) timer = setTimeout(refresh, REFRESH_INTERVAL_MS);
  }

  pauseButton.hidden = false;
  pauseButton.addEventListener("click", () => {
    isPaused = !isPaused;
    pauseButton.textContent = isPaused ? "Resume" : "Pause";
    if (isPaused) clearTimeout(timer);
    else refresh();
  });
  document.addEventListener("visibilitychange", () => {
    if (!document.hidden && !isPaused) refresh();
  });
  scheduleRefresh();
})();
