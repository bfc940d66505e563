// Updates the parts of a page that have the attribute data-live. Pages also work without this module.
//
// The page is fetched again every 2 s while it is in use, more slowly when it is idle, and never in a hidden tab.
// A part is left as it is while it has a field in use, an open <details> or selected text, so that it does not change
// under the user's hands. Then "As of" keeps its old time too, and the button says that it is paused. A link or button
// keeps the focus long after its use, so that holds its part only for a moment, and then moves to the new part.
//
// A list's links to further pages are inside its part, or they would continue after rows that are no longer shown.
//
// While the store is unreachable, the page says so and greys out what it showed. It recovers when the store does.

const FAST_MS = 2000;
const SLOW_MS = 15000;
const RETRY_MS = 5000;
const AFTER_CLICK_MS = 1000;
const AFTER_KEY_MS = 15000;
const IDLE_AFTER_MS = 120000;
// Each request may renew the session of a site that signs idle users out.
const AWAY_AFTER_MS = "inSite" in document.body.dataset ? 600000 : Infinity;
const STORED = "jobguard.paused";

// After a rejected form, the address accepts only forms. The page then names the address that shows it.
const address = document.querySelector("link[rel=canonical]")?.href ?? location.href;
const control = document.querySelector("[data-live-control]");
const notice = document.querySelector("[data-live-notice]");
// The page has this element if the server could show nothing but the outage.
const outage = document.querySelector("[data-outage]");

let paused = !outage && read(STORED) === "yes";
let activeAt = Date.now();
let timer = 0;
let failed = false;

function read(key) {
  try { return localStorage.getItem(key); } catch { return null; }
}

function remember(key, value) {
  try { localStorage.setItem(key, value); } catch { /* private mode: the choice lasts for this page */ }
}

function schedule(delay) {
  clearTimeout(timer);
  if (!paused && !document.hidden) timer = setTimeout(refresh, delay);
}

function interval() {
  if (failed) return RETRY_MS;
  return Date.now() - activeAt > IDLE_AFTER_MS ? SLOW_MS : FAST_MS;
}

function isAway() {
  return Date.now() - activeAt > AWAY_AFTER_MS;
}

async function refresh() {
  if (isAway()) return notify("This page is not updated while you are away. What you see below is out of date.");
  try {
    const answer = await fetch(address, { cache: "no-store", redirect: "manual" });
    // A redirect means that the viewer was signed out meanwhile.
    if (answer.type === "opaqueredirect") {
      return typed() ? fail("You are signed out") : location.reload();
    }
    const fresh = new DOMParser().parseFromString(await answer.text(), "text/html");
    if (fresh.querySelector("[data-outage]")) return storeIsDown(fresh);
    if (outage && answer.status < 500) return location.reload();
    if (!answer.ok) return fail(answer.status === 404 ? "This no longer exists" : `The server answers with an error (${answer.status})`);
    swap(fresh);
    failed = false;
    notify("");
    schedule(interval());
  } catch {
    fail("The server does not answer");
  }
}

function fail(why) {
  failed = true;
  notify(`${why}. What you see below is out of date.`);
  schedule(interval());
}

function storeIsDown(fresh) {
  failed = true;
  document.title = fresh.title;
  if (!outage) notify(`${fresh.querySelector("h1").textContent} What you see below is out of date. The page recovers when the store does.`, "bad");
  else notify("");
  schedule(interval());
}

function swap(fresh) {
  document.title = fresh.title;
  const parts = [...document.querySelectorAll("[data-live]")];
  const left = new Set(parts.filter(inUse));
  if (control) control.textContent = left.size ? "Auto-refresh is paused" : "Auto-refresh";
  // "As of" is the time of the whole page, so it stays if any part does.
  if (left.size) left.add(document.getElementById("asof"));
  for (const part of parts) {
    const next = fresh.getElementById(part.id);
    if (next && next.outerHTML !== part.outerHTML && !left.has(part)) replace(part, document.adoptNode(next));
  }
  // Forms keep what was typed in them. They only learn whether the store can take them now.
  for (const fields of document.querySelectorAll("fieldset[id], form[method=post] fieldset.fields")) {
    const action = CSS.escape(fields.form?.getAttribute("action") ?? "");
    const next = fields.id ? fresh.getElementById(fields.id) : fresh.querySelector(`form[action="${action}"] fieldset.fields`);
    if (next) fields.disabled = next.disabled && !fields.matches(":focus-within");
  }
}

function replace(part, next) {
  const focused = part.contains(document.activeElement) ? document.activeElement : null;
  part.replaceWith(next);
  if (!focused) return;
  const name = (each) => each.getAttribute("href") ?? each.getAttribute("aria-label") ?? each.textContent;
  [...next.querySelectorAll(focused.localName)].find((each) => name(each) === name(focused))?.focus({ preventScroll: true });
}

// A reload would lose this text. The answer to its form says how to send it.
function typed() {
  return [...document.querySelectorAll("form[method=post] :is(input, textarea)")].some((field) => field.value !== field.defaultValue);
}

function inUse(part) {
  const selection = getSelection();
  const heldFor = part.querySelector(":focus-visible") ? AFTER_KEY_MS : AFTER_CLICK_MS;
  return (part.matches(":focus-within") && Date.now() - activeAt < heldFor)
    || part.querySelector("details[open], dialog[open], :is(input, textarea, select):focus") !== null
    || [...part.querySelectorAll("input")].some((box) => box.checked !== box.defaultChecked)
    || (selection !== null && !selection.isCollapsed && selection.intersectsNode(part));
}

function notify(text, tone = "warn") {
  notice.className = `banner ${tone}`;
  document.documentElement.toggleAttribute("data-outdated", tone === "bad");
  if (notice.textContent !== text) notice.textContent = text;
  notice.hidden = !text;
}

function show() {
  control.textContent = "Auto-refresh";
  control.setAttribute("aria-pressed", String(!paused));
  document.documentElement.toggleAttribute("data-paused", paused);
}

// Pages show times in the browser's time zone, until the viewer chooses another one.
if (!document.cookie.includes("jobguard_zone=")) {
  const zone = Intl.DateTimeFormat().resolvedOptions().timeZone;
  document.cookie = `jobguard_zone=${zone}; path=/; samesite=lax`;
  const shown = document.querySelector("#zone span")?.textContent ?? zone;
  if (shown !== zone && document.cookie.includes("jobguard_zone=")) location.reload();
}

// A link may lead to a field of a folded form. Not every browser unfolds it, and none does for a second click.
function unfold(hash) {
  const field = document.getElementById(hash.slice(1));
  const fold = field?.closest("details.fold");
  if (!fold) return;
  fold.open = true;
  field.focus();
}
unfold(location.hash);
addEventListener("click", ({ target }) => target.matches("a[href^='#']") && unfold(target.hash));

// An open menu keeps its card from being updated, so it closes as soon as the viewer turns away from it.
function closeMenus(except) {
  for (const menu of document.querySelectorAll(".menu[open]")) menu.open = menu.contains(except);
}
for (const event of ["click", "focusin"]) addEventListener(event, ({ target }) => closeMenus(target));
addEventListener("keydown", ({ key }) => {
  if (key !== "Escape") return;
  document.querySelector(".menu[open]:focus-within > summary")?.focus();
  closeMenus(null);
});

const search = document.querySelector(".search input");
if (search) {
  search.placeholder = "Search with /";
  addEventListener("keydown", (event) => {
    if (event.key !== "/" || event.ctrlKey || event.metaKey || event.altKey) return;
    if (event.target.closest("input, textarea, select")) return;
    event.preventDefault();
    search.select();
  });
}

// The store may take seconds to answer. Without this, a second click would start a second run.
let sentAt = -Infinity;
addEventListener("submit", (event) => {
  if (event.target.method !== "post") return;
  if (event.timeStamp - sentAt < 30000) event.preventDefault();
  else sentAt = event.timeStamp;
});
addEventListener("pageshow", () => { sentAt = -Infinity; });

document.documentElement.toggleAttribute("data-script", true);
addEventListener("change", ({ target }) => {
  const all = target.form?.querySelector("[data-select-all]");
  if (!all) return;
  const boxes = [...target.form.querySelectorAll("tbody .tick input")];
  if (target === all) for (const box of boxes) box.checked = all.checked;
  all.checked = boxes.every((box) => box.checked);
  all.indeterminate = !all.checked && boxes.some((box) => box.checked);
});

for (const event of ["pointerdown", "keydown", "focus"]) {
  addEventListener(event, () => {
    if (isAway() && timer) schedule(0);
    activeAt = Date.now();
  }, { passive: true });
}
document.addEventListener("visibilitychange", () => (outage || control) && schedule(0));
if (outage) {
  document.querySelector("[data-live-promise]").hidden = false;
  schedule(FAST_MS);
} else if (control && document.querySelector("[data-live]")) {
  control.hidden = false;
  control.addEventListener("click", () => {
    paused = !paused;
    remember(STORED, paused ? "yes" : "no");
    show();
    schedule(0);
  });
  show();
  schedule(FAST_MS);
}
