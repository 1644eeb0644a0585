"use strict";
// Keeps one voter's votes in the browser, and writes them as the code that codes.py reads.
const $ = (id) => document.getElementById(id);
const all = (selector) => [...document.querySelectorAll(selector)];
const { marker, id, items } = JSON.parse($("data").textContent);
const KEY = `gossamer-ballot-${id}`;
const ASPECTS = ["language", "content"];
const random = (count) => [...crypto.getRandomValues(new Uint8Array(count))];

// Voters begin at different questions, so that all get votes even if everyone stops early.
let state = {
  voter: random(5),
  revision: 0,
  start: Math.floor(Math.random() * items.length),
  at: 0,
  votes: random(items.length).map((byte) => ({ swapped: byte % 2, language: 0, content: 0, correction: "" })),
};

function load() {
  try {
    const stored = JSON.parse(localStorage.getItem(KEY));
    if (stored && stored.revision >= state.revision) state = stored;
  } catch (error) {
    $("unsaved").hidden = false;
  }
}

function change(edit) {
  edit(state.votes[state.at]);
  state.revision += 1;
  try {
    localStorage.setItem(KEY, JSON.stringify(state));
  } catch (error) {
    $("unsaved").hidden = false;
  }
}

const item = (at) => items[(state.start + at) % items.length];
const answerOn = (side) => item(state.at)[1 + (side ^ state.votes[state.at].swapped)];
const choiceOf = (button, vote) => 1 + (button < 2 ? button ^ vote.swapped : button);
const correctionOf = (vote, at) =>
  item(at).slice(1).includes(vote.correction.trim()) ? "" : vote.correction.replace(/\0/g, "").trim();

function show() {
  const vote = state.votes[state.at];
  $("place").textContent = `${state.at + 1} / ${items.length}`;
  $("question").textContent = item(state.at)[0];
  all(".answer").forEach((each, side) => (each.textContent = answerOn(side) || "…"));
  for (const aspect of ASPECTS) {
    all(`#${aspect} button`).forEach((each, at) => each.setAttribute("aria-pressed", vote[aspect] === choiceOf(at, vote)));
  }
  $("correction").value = vote.correction;
  $("correcting").hidden = !vote.correction;
  $("back").disabled = state.at === 0;
  $("next").disabled = !vote.language !== !vote.content;
  $("send").disabled = $("next").disabled || !state.votes.some((each) => each.language || each.correction);
  $("help").hidden = state.at > 0;
}

function go(at) {
  const isSending = at === items.length;
  if (!isSending) change(() => (state.at = at));
  $("voting").hidden = isSending;
  $("sending").hidden = !isSending;
  $("copied").hidden = true;
  $("with-file").hidden = !state.votes.some(correctionOf);
  $("code").value = code(false);
  show();
  $(isSending ? "code" : "question").focus({ preventScroll: true });
  scrollTo(0, 0);
}

function code(withCorrections) {
  const number = (value, size) => [24, 16, 8, 0].slice(-size).map((shift) => (value >>> shift) & 255);
  const count = state.votes.reduce((last, each, at) => (each.language || each.content || each.correction ? at + 1 : last), 0);
  const votes = state.votes.slice(0, count);
  const texts = new TextEncoder().encode(withCorrections ? votes.map(correctionOf).join("\0") : "");
  const bytes = [
    ...id.match(/../g).map((pair) => parseInt(pair, 16)),
    ...state.voter,
    ...number(state.revision, 4),
    ...number(state.start, 2),
    ...number(count, 2),
    ...number(texts.length, 4),
    ...votes.map((each) => (each.language * 5 + each.content) * 2 + each.swapped),
    ...texts,
  ];
  let crc = -1;
  for (const byte of bytes) {
    crc ^= byte;
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? 0xedb88320 : 0);
  }
  const bits = [...bytes, ...number(~crc, 4)].map((byte) => byte.toString(2).padStart(8, "0")).join("");
  const letters = bits.replace(/.{1,5}/g, (five) => "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567"[parseInt(five.padEnd(5, "0"), 2)]);
  return [marker, ...letters.match(/.{1,8}/g)].join(" ");
}

for (const aspect of ASPECTS) {
  all(`#${aspect} button`).forEach((each, at) => {
    each.onclick = () => {
      change((vote) => (vote[aspect] = vote[aspect] === choiceOf(at, vote) ? 0 : choiceOf(at, vote)));
      show();
    };
  });
}
all(".correct").forEach((each, side) => {
  each.onclick = () => {
    change((vote) => (vote.correction = correctionOf(vote, state.at) || answerOn(side)));
    show();
    $("correcting").hidden = false;
    $("correction").focus();
  };
});
$("correction").oninput = () => change((vote) => (vote.correction = $("correction").value));
$("back").onclick = () => go(state.at - 1);
$("next").onclick = () => go(state.at + 1);
$("send").onclick = () => go(items.length);
$("return").onclick = () => go(state.at);
$("copy").onclick = () => {
  $("code").select();
  $("copied").hidden = !document.execCommand("copy"); // The newer interface is missing in files on phones.
};
$("save").onclick = () => {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob([`${code(true)}\n`], { type: "text/plain" }));
  link.download = `votes-${state.voter.map((byte) => byte.toString(16).padStart(2, "0")).join("")}.txt`;
  link.click();
};
addEventListener("storage", () => {
  load(); // Another tab has voted.
  $("code").value = code(false);
  show();
});

load();
$("no-script").hidden = true;
$("voting").hidden = false;
show();
