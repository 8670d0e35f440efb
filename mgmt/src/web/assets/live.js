// Refreshes the page as the cluster changes, and shows times in the browser's time zone. Pages also work without it.
"use strict";

const zone = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });

function showTimes(part) {
  for (const time of part.querySelectorAll("time[datetime]")) {
    time.title = time.dateTime;
    time.textContent = zone.format(new Date(time.dateTime));
  }
}

// Identifies a link, button or scroll region across refreshes: elements with equal keys are interchangeable.
function elementKey(element) {
  const form = element.closest("form") ? new URLSearchParams(new FormData(element.closest("form"))) : "";
  return [element.tagName, element.getAttribute("href"), element.getAttribute("aria-label"), form].join(" ");
}

// Finds the matching element in the refreshed section; undefined if it no longer exists.
function counterpart(element, old, now) {
  const key = elementKey(element);
  const alike = (part) => [...part.querySelectorAll(element.tagName)].filter((one) => elementKey(one) === key);
  return alike(now)[alike(old).indexOf(element)];
}

// Replaces a section's content, preserving keyboard focus and horizontal scroll positions.
function replace(old, now) {
  const focused = old.contains(document.activeElement) ? document.activeElement : null;
  const again = focused && counterpart(focused, old, now);
  const scrolled = [...old.querySelectorAll(".scroll")].map((one) => one.scrollLeft);
  old.replaceChildren(...now.childNodes);
  old.querySelectorAll(".scroll").forEach((one, index) => { one.scrollLeft = scrolled[index] ?? 0; });
  again?.focus({ preventScroll: true });
}

const live = (page) => [...page.querySelectorAll("[data-live][id]")];
const names = (page) => live(page).map((part) => part.id).join();
// A section is not refreshed while the user is typing, selecting or clicking in it.
const isUsed = (part) => part.matches(":active") || (part.contains(document.activeElement) && document.activeElement.matches("input:not([type=checkbox]),select"));

// Fetches the page again and updates its live sections. Forms are outside them, so typed input is kept.
async function refresh() {
  const answer = await fetch(location.href, { headers: { "x-pflex-live": "1" } });
  // The session has expired: reloading leads to the login page.
  if (answer.status === 401 || answer.redirected) return location.reload();
  // During an outage the answer still has the cluster's health. The rest of the page stays, with any typed input.
  if (!answer.ok && answer.status !== 503) return;
  const page = new DOMParser().parseFromString(await answer.text(), "text/html");
  if (!page.getElementById("main")) return;
  showTimes(page);
  if (answer.ok) document.dispatchEvent(new CustomEvent("refreshing", { detail: page }));
  // The tab's title and icon show the cluster's health.
  document.title = page.title;
  const [icon, newIcon] = [document, page].map((one) => one.querySelector("link[rel=icon]"));
  if (icon.getAttribute("href") !== newIcon.getAttribute("href")) icon.replaceWith(newIcon);
  // The set of sections changed, for example after the cluster's first response.
  const main = document.getElementById("main");
  if (answer.ok && names(page) !== names(document) && !isUsed(main)) replace(main, page.getElementById("main"));
  if (answer.ok) document.dispatchEvent(new CustomEvent("pflex-refresh", { detail: page }));
  for (const old of live(document)) {
    const now = page.getElementById(old.id);
    if (now && now.innerHTML !== old.innerHTML && !isUsed(old)) replace(old, now);
  }
}

let source = null;
let lastEventAt = Date.now();
let busy = false;

// Browsers limit connections per host, so hidden tabs close their event stream.
function follow() {
  const wanted = !document.hidden;
  if (wanted === (source !== null)) return;
  if (!wanted) {
    source.close();
    source = null;
    return;
  }
  lastEventAt = Date.now();
  source = new EventSource(document.body.dataset.follow);
  // The browser will not reconnect: either the session expired, which the refresh detects, or the console is busy.
  source.addEventListener("error", () => {
    if (source?.readyState !== EventSource.CLOSED) return;
    source = null;
    refresh().catch(() => {});
    setTimeout(follow, 5000);
  });
  source.addEventListener("beat", () => { lastEventAt = Date.now(); });
  source.addEventListener("new", async () => {
    lastEventAt = Date.now();
    if (busy) return;
    busy = true;
    try { await refresh(); } catch { /* the banner below reports an unresponsive console */ } finally { busy = false; }
  });
}

showTimes(document);
if (document.body.dataset.follow) {
  document.getElementById("zone").textContent = `Times in ${zone.resolvedOptions().timeZone}`;
  // On a phone the menu is folded up. Without this script it stays open.
  const toggle = document.getElementById("menu-toggle");
  const unfold = (isOpen) => toggle.setAttribute("aria-expanded", isOpen);
  toggle.addEventListener("click", () => unfold(toggle.getAttribute("aria-expanded") !== "true"));
  toggle.hidden = false;
  unfold(false);
  follow();
  document.addEventListener("visibilitychange", follow);
  // A hidden tab has no event stream, but its title is still visible.
  setInterval(() => { if (document.hidden) refresh().catch(() => {}); }, 60000);
  setInterval(() => {
    document.getElementById("unheard").hidden = document.hidden || Date.now() - lastEventAt < 12000;
  }, 1000);
}
