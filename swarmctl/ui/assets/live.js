// Keys, copying, finding, and what the cluster says. Without it the pages still work; they are then as old as their loading.
"use strict";
const one = (selector, within = document) => within.querySelector(selector);
const all = (selector, within = document) => [...within.querySelectorAll(selector)];
const root = document.documentElement;
const MAX_LOG_LINES = 1000;
const STALE_AFTER = 3, OFFLINE_AFTER = 10; // seconds

// The cluster's word: elements with ids, each becomes what its newer self is. Only what differs is touched, so that focus, opened
// details and what a command said stay. What is selected, or is about to be run, waits.
const waiting = new Map();
const held = part => one(".sure", part) || (!getSelection().isCollapsed && getSelection().containsNode(part, true));
const KEPT = ["open", "aria-selected"];
function put(fresh) {
  const old = document.getElementById(fresh.id);
  if (!old) return reload();
  if (old.isEqualNode(fresh)) return;
  if (held(old)) waiting.set(fresh.id, fresh);
  else become(old, fresh);
}
// Another screen is due: the page is loaded anew, but never again and again. A reload would discard what is being typed or submitted.
const reload = () => void setTimeout(() => {
  if (document.activeElement.matches("input")) return void setTimeout(reload, 1000);
  sessionStorage.setItem("focus", document.activeElement.getAttribute("href") || "");
  location.reload();
}, Math.max(0, 3000 - performance.now()));
all("a").find(link => link.getAttribute("href") === sessionStorage.getItem("focus"))?.focus();
sessionStorage.removeItem("focus");
function become(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeName !== fresh.nodeName) return void old.replaceWith(fresh);
  if (old.nodeType === Node.TEXT_NODE) return void (old.data = fresh.data);
  for (const { name } of [...old.attributes]) if (!fresh.hasAttribute(name) && !KEPT.includes(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  const was = [...old.childNodes].filter(child => child.nodeName !== "OUTPUT");
  const is = [...fresh.childNodes];
  is.forEach((child, at) => (was[at] ? become(was[at], child) : old.append(child)));
  was.slice(is.length).forEach(child => child.remove());
}
function log(lines) {
  const logs = one("#logs");
  const follows = logs.scrollTop + logs.clientHeight > logs.scrollHeight - 8;
  logs.insertAdjacentHTML("beforeend", lines);
  while (logs.childElementCount > MAX_LOG_LINES) logs.firstElementChild.remove();
  if (follows) logs.scrollTop = logs.scrollHeight;
}
function link(state, text) {
  root.dataset.link = state;
  one("#link").textContent = text;
}

// Browsers allow a site few streams: the server ends the oldest, and a tab has one again once somebody looks at it.
let heard = Date.now(), heardAt = "", source;
function listen() {
  source = new EventSource("/live" + location.pathname + location.search);
  source.addEventListener("put", event => {
    const template = document.createElement("template");
    template.innerHTML = event.data;
    [...template.content.children].forEach(put);
  });
  source.addEventListener("log", event => log(event.data));
  source.addEventListener("title", event => { document.title = event.data; });
  source.addEventListener("beat", event => { heard = Date.now(); heardAt = event.data; });
  source.addEventListener("rest", () => source.close());
}
function look() {
  if (document.visibilityState === "visible" && source?.readyState === EventSource.CLOSED) listen();
}
if (!location.pathname.startsWith("/find")) {
  if (root.dataset.link === "live") link("live", "live");
  listen();
  addEventListener("visibilitychange", look);
  addEventListener("focus", look);
  setInterval(() => {
    const parts = [...waiting.values()];
    waiting.clear();
    parts.forEach(put);
    const age = Math.round((Date.now() - heard) / 1000);
    if (age < STALE_AFTER) return link("live", waiting.size ? "live, except selected text" : "live");
    link(age < OFFLINE_AFTER ? "stale" : "offline", `${age} s old`);
    if (heardAt) one("#notice span").textContent = heardAt;
  }, 1000);
}

// Commands. Run asks on the same spot; to look elsewhere is a no. What the command said stands below it.
const copy = text => navigator.clipboard.writeText(text);
document.addEventListener("click", event => {
  const button = event.target.closest("button");
  if (button?.name === "copy") {
    const name = button.textContent;
    copy(button.value || one("code", button.form).textContent);
    button.textContent = "Copied";
    setTimeout(() => { button.textContent = name; }, 2000);
  } else if (button?.name === "run" && !button.classList.contains("sure")) {
    event.preventDefault();
    button.classList.add("sure");
    button.textContent = "Yes, run";
  }
});
document.addEventListener("focusout", event => {
  const button = event.target;
  if (button.name === "run") { button.classList.remove("sure"); button.textContent = "Run"; }
});
document.addEventListener("submit", async event => {
  const form = event.target;
  if (!form.matches(".cmd")) return;
  event.preventDefault();
  const run = event.submitter.value;
  event.submitter.blur();
  const said = form.nextElementSibling?.matches("output") ? form.nextElementSibling : document.createElement("output");
  form.after(said);
  said.textContent = "running …";
  try {
    const answer = await fetch(form.action, { method: "POST", body: new URLSearchParams({ run }) });
    said.textContent = await answer.text();
  } catch {
    said.textContent = "swarmctl ui is not responding; the command may or may not have run";
  }
});

// The line at the bottom: what to type for what is pointed at. Parts of nodes that lead to the same application light up.
const type = one("#type");
const typed = {
  service: name => `swarmctl service ps ${name}`,
  node: name => `swarmctl node ps ${name}`,
  stack: name => `swarmctl stack ps ${name}`,
  volume: name => `swarmctl volume inspect ${name}`,
  task: name => `swarmctl task inspect ${name}`,
};
function point(event) {
  const target = event.target.closest?.("button[value], .cmd, a[href]");
  const [, kind, name] = target?.getAttribute("href")?.match(/^\/(\w+)\/([\w.-]+)$/) || [];
  const command = target?.matches(".cmd") ? one("code", target).textContent : target?.value;
  type.textContent = command || typed[kind]?.(name) || type.dataset.page;
  all(".bar a").forEach(part => part.classList.toggle("here", kind !== undefined && part.pathname === target.pathname));
}
document.addEventListener("pointerover", point);
document.addEventListener("focusin", point);

// The one search box. The server answers /find?q= with the list, and takes any swarmctl command.
const box = one("#find input"), found = one("#found");
const options = () => all("li", found);
let asked = 0, listed = "", moved = false;
function choose(option) {
  options().forEach(other => other.setAttribute("aria-selected", other === option));
  box.setAttribute("aria-activedescendant", option?.id || "");
  option?.scrollIntoView({ block: "nearest" });
}
function show(yes) {
  found.hidden = !yes;
  box.setAttribute("aria-expanded", yes);
}
async function ask() {
  const mine = ++asked, q = box.value;
  const list = await fetch("/find?list&" + new URLSearchParams({ q })).then(answer => (answer.ok ? answer.text() : null)).catch(() => null);
  if (mine !== asked || document.activeElement !== box || list === null) return;
  found.innerHTML = list;
  [listed, moved] = [q, false];
  show(found.childElementCount > 0);
  choose(options()[0]);
}
// A place is gone to. A command is written into the box, to be completed; Enter once more, and the server asks to run it.
function take(event, option) {
  const command = option && one("code", option)?.textContent;
  if (!option || command === box.value.trim()) return;
  event.preventDefault();
  if (!command) return void (location.href = option.dataset.go);
  box.value = command;
  ask();
}
box.addEventListener("focus", ask);
box.addEventListener("input", ask);
box.addEventListener("blur", () => show(false));
box.addEventListener("keydown", event => {
  const list = options(), at = list.findIndex(option => option.ariaSelected === "true");
  const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (step && list.length) { event.preventDefault(); moved = true; choose(list[(at + step + list.length) % list.length]); }
  if (event.key === "Escape") box.blur();
  // What was typed quicker than it was looked for, and commands, go to the server as they are.
  const isMeant = listed === box.value && (moved || !box.value.startsWith("swarmctl"));
  if (event.key === "Enter" && at >= 0 && isMeant) take(event, list[at]);
});
found.addEventListener("pointerdown", event => take(event, event.target.closest("li")));

// A map of nodes is one stop for Tab; arrows move in it.
const map = () => all(".map a");
function walk(key) {
  const nodes = map(), at = nodes.indexOf(document.activeElement), from = nodes[at].getBoundingClientRect();
  if (key === "ArrowRight" || key === "ArrowLeft") return nodes[at + (key === "ArrowRight" ? 1 : -1)]?.focus();
  const way = key === "ArrowDown" ? 1 : -1;
  const far = node => {
    const { left, top } = node.getBoundingClientRect();
    return (top - from.top) * way > 1 ? Math.abs(left - from.left) + Math.abs(top - from.top) * 2 : Infinity;
  };
  const next = nodes.reduce((best, node) => (far(node) < far(best) ? node : best));
  if (far(next) < Infinity) next.focus();
}

document.addEventListener("keydown", event => {
  if (event.target.matches("input, select") || event.ctrlKey || event.metaKey || event.altKey) return;
  const items = all(".problem h2 a, #unwell a, .found a, .counts a, .nodes li > :first-child a, tbody th a, .list a");
  const at = items.indexOf(document.activeElement);
  const keys = {
    "/": () => box.focus(),
    j: () => items[at + 1]?.focus(),
    k: () => items[at - 1]?.focus(),
    c: () => copy(type.textContent),
  };
  if (event.key.startsWith("Arrow") && document.activeElement.closest(".map")) { event.preventDefault(); walk(event.key); }
  else if (keys[event.key]) { event.preventDefault(); keys[event.key](); }
});
