// Refreshes the page periodically, and shows a notice if a refresh fails.
const main = document.querySelector("main");
const pause = main.dataset.seconds * 1000;

function say(id, text) {
  const element = document.getElementById(id);
  if (element.textContent !== text) element.textContent = text;
}

function show(fragment) {
  const focused = [...document.links].indexOf(document.activeElement);
  main.innerHTML = fragment;
  document.links[focused]?.focus({ preventScroll: true });
  document.title = main.querySelector("[data-title]")?.dataset.title ?? document.title;
  say("announcement", document.title);
}

async function update() {
  try {
    const answer = await fetch(main.dataset.source, { cache: "no-store", signal: AbortSignal.timeout(10000) });
    if (!answer.ok) throw new Error(answer.status);
    const fragment = await answer.text();
    const copying = document.hasFocus() && !getSelection().isCollapsed;
    if (!copying) show(fragment);
    say("outdated", copying ? "Updates are paused while text is selected." : "");
  } catch {
    say("outdated", "The watch is not responding. This is the last status it sent.");
  }
  setTimeout(update, pause);
}

setTimeout(update, pause);
