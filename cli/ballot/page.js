// Keeps each person's votes in the browser, and writes them as the code that codes.py reads.
const $ = (id) => document.getElementById(id);
const all = (selector) => [...document.querySelectorAll(selector)];
const { marker, id, items } = JSON.parse($("data").textContent);
const KEY = `gossamer-ballot-${id}`, ASPECTS = ["language", "content"], LAST = items.length;
const [COPY, PERSON] = [$("copy").textContent, $("people").textContent];
const PART_BYTES = 1800; // With 300 votes, a part then has under 4,000 characters, which messengers take.
const random = (count) => [...crypto.getRandomValues(new Uint8Array(count))];
let people = [], person = null; // Nobody's votes are shown until someone says who they are.
const state = () => people[person], vote = () => state().votes[state().at];

function withStorage(action) {
  try {
    action();
  } catch (error) {
    $("unsaved").hidden = false;
  }
}
const load = () => withStorage(() => (people = JSON.parse(localStorage.getItem(KEY)) || people));
const save = () => withStorage(() => localStorage.setItem(KEY, JSON.stringify(people)));

function change(edit) {
  edit(vote());
  state().revision += 1;
  save();
}

// Voters begin at different questions, so that all get votes even if everyone stops early.
function begin() {
  const votes = random(LAST).map((byte) => ({ swapped: byte % 2, language: 0, content: 0, corrections: [null, null] }));
  const unused = people.findIndex((each) => !each.revision);
  person = unused >= 0 ? unused : people.push({ voter: random(5), revision: 0, start: Math.floor(Math.random() * LAST), votes }) - 1;
  go(0);
}

const item = (at) => items[(state().start + at) % LAST];
const answerOn = (side, at = state().at) => item(at)[1 + (side ^ state().votes[at].swapped)];
const choiceOf = (button) => 1 + (button < 2 ? button ^ vote().swapped : button);
const isHalf = (each) => !each.language !== !each.content;

function showQuestion(isInsisting = false) {
  $("place").textContent = `${state().at + 1} / ${LAST}`;
  for (const aspect of ASPECTS) {
    all(`#${aspect} button`).forEach((each, at) => each.setAttribute("aria-pressed", vote()[aspect] === choiceOf(at)));
    $(aspect).querySelector("p").hidden = !isInsisting || vote()[aspect] > 0;
  }
  all("article").forEach(({ children: [, correct, , label, cancel] }, side) => {
    const text = vote().corrections[side];
    label.hidden = cancel.hidden = !(correct.disabled = text !== null);
    Object.assign(label.control, { value: text, dir: directionOf(text || "") });
  });
  $("back").disabled = state().at === 0;
  $("next").className = vote().language && vote().content ? "main" : "";
  $("voting").querySelector("fieldset p:not([hidden])")?.scrollIntoView({ block: "nearest" });
}

function showCode() {
  const parts = code();
  $("count").textContent = `${state().votes.filter((each) => each.language && each.content).length} / ${LAST}`;
  $("sent").hidden = !state().revision;
  $("copied").hidden = true;
  $("code").value = parts[0];
  all(".long").forEach((each) => (each.hidden = parts.length === 1));
  $("parts").replaceChildren(...parts.map((part, at) => {
    const button = made("button", { id: `copy${at || ""}`, className: "main", textContent: parts[1] ? `${COPY} ${at + 1}/${parts.length}` : COPY });
    button.onclick = () => {
      Object.assign($("code"), { value: part }).select();
      $("copied").hidden = !document.execCommand("copy"); // The newer interface is missing in files on phones.
      button.className = "";
    };
    return button;
  }));
}

function show() {
  const at = state()?.at, voters = people.filter((each) => each.revision);
  [all("header")[0].hidden, $("voting").hidden, $("sending").hidden] = [at > 0, !(at < LAST), at !== LAST];
  all("footer")[0].hidden = !voters.length;
  $("people").replaceChildren(...people.map((each, number) => made("button", {
    textContent: `${PERSON} ${number + 1}`,
    hidden: !each.revision && number !== person,
    disabled: number === person,
    onclick: () => go(people[(person = number)].at),
  })));
  if (at === LAST) showCode();
  if (!(at < LAST)) return;
  fill($("question"), item(at)[0]);
  all(".answer").forEach((each, side) => fill(each, answerOn(side) || "…"));
  showQuestion();
}

function go(wanted, isNew = true) {
  const half = wanted === LAST ? state().votes.findIndex(isHalf) : -1;
  state().at = half < 0 ? wanted : half;
  save();
  show();
  $(state().at === LAST ? "voted" : "question").focus({ preventScroll: true });
  [window, ...all("#question, .answer")].forEach((each) => each.scrollTo(0, 0));
  if (half >= 0) showQuestion(true);
  history[isNew && history.state ? "pushState" : "replaceState"]({ person, at: state().at }, "");
}

// Every part has all votes, and a piece of the corrections.
function code() {
  const number = (value, size) => [24, 16, 8, 0].slice(-size).map((shift) => (value >>> shift) & 255);
  const { voter, revision, start, votes: every } = state();
  const votes = every.slice(0, every.reduce((last, each, at) => (each.language || each.corrections.some(Boolean) ? at + 1 : last), 0));
  const texts = votes.flatMap((each, at) => each.corrections.map((text, side) => (text?.trim() === answerOn(side, at) ? "" : text || "")));
  const corrections = new TextEncoder().encode(texts.some(Boolean) ? texts.map((each) => each.replace(/\0/g, "")).join("\0") : "");
  const count = Math.ceil(corrections.length / PART_BYTES);
  return Array.from({ length: count || 1 }, (_, part) => {
    const piece = count ? [255, ...number(part, 2), ...number(count, 2), ...corrections.slice(part * PART_BYTES, (part + 1) * PART_BYTES)] : [];
    const header = [...voter, ...number(revision, 4), ...number(start, 2), ...number(votes.length, 2), ...number(piece.length, 4)];
    const values = votes.map((each) => (each.language * 5 + each.content) * 2 + each.swapped);
    const bytes = [...id.match(/../g).map((pair) => parseInt(pair, 16)), ...header, ...values, ...piece];
    let crc = -1;
    for (const byte of bytes) {
      crc ^= byte;
      for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? 0xedb88320 : 0);
    }
    const bits = [...bytes, ...number(~crc, 4)].map((byte) => byte.toString(2).padStart(8, "0")).join("");
    const letters = bits.replace(/.{1,5}/g, (five) => "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567"[parseInt(five.padEnd(5, "0"), 2)]);
    return [marker, ...letters.match(/.{1,8}/g)].join(" ");
  });
}

const editing = (edit) => () => [change(edit), show()];
for (const aspect of ASPECTS) {
  all(`#${aspect} button`).forEach((each, at) => (each.onclick = editing((chosen) => (chosen[aspect] = choiceOf(at)))));
}
all("article").forEach(({ children: [, correct, , label, cancel] }, side) => {
  const correction = (text) => (each) => (each.corrections[side] = text());
  correct.onclick = () => [editing(correction(() => answerOn(side)))(), label.control.focus()];
  cancel.onclick = editing(correction(() => null));
  label.control.oninput = () => change(correction(() => label.control.value));
});
$("back").onclick = () => go(state().at - 1);
$("next").onclick = () => (vote().language && vote().content ? go(state().at + 1) : showQuestion(true));
$("skip").onclick = () => [isHalf(vote()) && change((each) => (each.language = each.content = 0)), go(state().at + 1)];
$("send").onclick = () => go(LAST);
$("return").onclick = () => go((LAST + state().votes.findIndex((each) => !each.language)) % LAST);
$("another").onclick = begin;
$("save").onclick = () => {
  const href = URL.createObjectURL(new Blob([`${code().join("\n")}\n`], { type: "text/plain" }));
  made("a", { href, download: `votes-${state().voter.join("-")}.txt` }).click();
};
addEventListener("storage", () => [load(), show()]); // Another tab has voted.
addEventListener("popstate", ({ state: shown }) => {
  if (shown?.person === person) return go(shown.at, false);
  person = null; // The phone's Back button must not lead to someone else's votes.
  history.replaceState(null, "");
  show();
});

all("h1, h3, p:not(:empty), legend, button").forEach((each) => fill(each, each.textContent, each.id === "contact"));
$("no-script").hidden = true;
load();
if (people[history.state?.person]) go(people[(person = history.state.person)].at, false);
else if (people.some((each) => each.revision)) show();
else begin();
