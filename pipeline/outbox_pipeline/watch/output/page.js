// Refreshes the page periodically. Whenever that does not happen, the page turns grey and says how old it is.
const main = document.querySelector("main");
const pause = main.dataset.seconds * 1000;
let shownAt = Date.now();

function say(id, text) {
  const element = document.getElementById(id);
  if (element.textContent !== text) element.textContent = text;
}

function entitle(title) {
  document.title = title;
  say("announcement", title);
}

function show(content) {
  const focused = [...document.links].indexOf(document.activeElement);
  main.replaceChildren(content);
  document.links[focused]?.focus({ preventScroll: true });
  shownAt = Date.now();
  main.classList.remove("outdated");
  say("reason", "");
  say("age", "");
}

function markOutdated(reason) {
  const seconds = Number(main.querySelector("header").dataset.age) + (Date.now() - shownAt) / 1000;
  const age = seconds < 120 ? `${Math.round(seconds)} s` : `${Math.round(seconds / 60)} min`;
  main.classList.add("outdated");
  say("reason", reason);
  say("age", `This status is ${age} old.`);
  return age;
}

async function fetchContent() {
  const answer = await fetch(main.dataset.source, { cache: "no-store", signal: AbortSignal.timeout(10000) });
  const template = document.createElement("template");
  template.innerHTML = await answer.text();
  // A proxy may answer with a page of its own, such as a login form.
  if (!answer.ok || !template.content.querySelector("header[data-subject]")) throw new Error(answer.status);
  return template.content;
}

async function update() {
  try {
    const content = await fetchContent();
    entitle(content.querySelector("header").dataset.title);
    if (document.hasFocus() && !getSelection().isCollapsed) markOutdated("Updates are paused while text is selected.");
    else show(content);
  } catch {
    const age = markOutdated("The watch is not responding.");
    document.title = `${main.querySelector("header").dataset.subject} (outdated): no status for ${age}`;
  }
  setTimeout(update, pause);
}

setTimeout(update, pause);
